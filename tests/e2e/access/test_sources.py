"""Login sources: htpasswd from Apache's tool, real slapd, and signed tokens of OIDC issuers and token servers."""

import base64
import contextlib
import http.server
import json
import ssl
import threading
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding

from harness import kubernetes, pki
from harness.cluster import Cluster, binary, wait_for
from harness.directory import Directory
from harness.logins import add_user, basic, bearer, caller, ping, token_response
from harness.ports import free_ports
from harness.probes import admin, attempt
from harness.registry import expect
from harness.shell import run


def htpasswd(user, password, kind="-B"):
    return run("htpasswd", kind, "-bn", user, password) + "\n\n"


def test_htpasswd_on_one_node_locks_all_and_is_reloaded(stable_leader, tmp_path):
    users, long = tmp_path / "htpasswd", "x" * 128
    users.write_text(htpasswd("ann", "one") + htpasswd("old", "one", "-m") + htpasswd("long", long), newline="\r\n")
    with Cluster(start=False) as cluster:
        node, other, _ = cluster.nodes
        node.environment["ARGOSY__AUTH__HTPASSWD_FILE"] = str(users)
        cluster.start()
        wait_for(lambda: [ping(None, one) for one in cluster.nodes] == [401] * 3, "every node checks", 10)
        logins = [("ann", "one"), ("old", "one"), ("long", long), ("long", long[:71])]
        assert [ping(basic(*login), node) for login in logins] == [200, 401, 200, 401]
        assert "line 3: user old has no bcrypt hash" in node.log.read_text()
        expect(caller(basic("ann", "one"), node).tags("a"), 403)
        assert ping(bearer(basic("ann", "one"), node), other) == 200
        assert "keeps authentication on" in attempt(node, "auth", "disable").stderr

        users.write_text("/auth/htpasswd\n")
        wait_for(lambda: f"{users}: line 1" in attempt(other, "health").stdout, "a complaint", 10)
        assert ping(basic("ann", "one"), node) == 200
        checked = run(binary(), "config", "check", check=False, **node.environment)
        assert checked.returncode != 0
        assert f"{users}: line 1" in checked.stderr
        users.write_text(htpasswd("ann", "two"))
        wait_for(lambda: ping(basic("ann", "one"), node) == 401, "the old password ends", 10)
        wait_for(lambda: f"{users}: line 1" not in str(admin(other, "health")["warnings"]), "the complaint ends", 10)

        assert [admin(other, "user", "import", users)["changed"] for _ in range(2)] == [1, 0]
        assert [ping(basic("ann", "two"), one) for one in cluster.nodes] == [200] * 3


@pytest.mark.parametrize("scheme", ["ldaps", "ldap"])
def test_ldap_with_groups(tmp_path, scheme):
    directory = Directory(tmp_path, scheme)
    with Cluster(1, f"{directory.settings}starttls = {str(scheme == 'ldap').lower()}\n") as cluster:
        (node,), ann = cluster.nodes, basic("Ann", "ann-secret")
        admin(node, "grant", "add", "group:build team", "push", "team/*")
        with directory.serving():
            token = bearer(ann, node, "repository:team/app:push")
            expect(caller(basic("bob", "bob-secret"), node).tags("team/app"), 403)
            wrong = [("ann", ""), ("ann", "bob-secret"), ("a*", "ann-secret"), ("ann)(uid=*", "ann-secret"), ("x", "x")]
            assert [ping(basic(*login), node) for login in wrong] == [401] * 5
            form = {"Content-Type": "application/x-www-form-urlencoded"}
            login = node.registry().request("POST", "/ui/login", form, b"user=ann&password=ann-secret")
            session = {"Cookie": login.header("Set-Cookie").partition(";")[0]}
            pages = [node.registry().request("GET", f"/ui/repositories/{name}", session) for name in ("team/x", "x")]
            assert [page.status for page in pages] == [404, 403]
            assert ping(basic("ann.ops", "ann-secret"), node) == 200
            admin(node, "user", "remove", "ann.ops")
            assert ping(ann, node) == 401
            admin(node, "user", "unlock", "ann.ops")
            local = add_user(node, "bob")
            assert ping(basic("bob", "bob-secret"), node) == 401
        expect(token_response(ann, node), 503)
        assert ping(local, node) == 200
        caller(token, node).image("team/app", "v1")
        assert "-secret" not in node.log.read_text()


@contextlib.contextmanager
def issuer(port, server, keys):
    """Discovery and keys over TLS, as CI systems publish them."""
    url = f"https://localhost:{port}"

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            document = {"keys": keys} if self.path == "/keys" else {"issuer": url, "jwks_uri": f"{url}/keys"}
            self.send_response(200)
            body = json.dumps(document).encode()
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server.file, server.key_file)
    with http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler) as listener:
        listener.socket = context.wrap_socket(listener.socket, server_side=True)
        threading.Thread(target=listener.serve_forever).start()
        try:
            yield
        finally:
            listener.shutdown()


def jwk(key, kid):
    return {**jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True), "kid": kid}


def test_id_tokens_log_in_as_robots(tmp_path):
    ca, (port,) = pki.issue(tmp_path, "ca"), free_ports(1)
    url, (key, later) = (f"https://localhost:{port}", (rsa.generate_private_key(65537, 2048) for _ in range(2)))
    keys = [{"kty": "unknown"}, jwk(key, "1")]

    def id_token(signer=key, kid="1", algorithm="RS256", header=(), robot="ci", **changed):
        claims = {
            "iss": url,
            "aud": ["registry"],
            "exp": int(time.time()) + 600,
            "ref": "refs/tags/v1",
            "k8s.io": {"ns": "ci"},
        }
        claims = {name: value for name, value in (claims | changed).items() if value is not None}
        signer = signer and jwt.Key.load(signer, algorithm)
        return basic(robot, jwt.encode(claims, signer, algorithm, {"kid": kid, **dict(header)}))

    with Cluster(1, f'[auth]\noidc_ca_file = "{ca.file}"\n') as cluster:
        (node,) = cluster.nodes
        trust = [
            "--oidc-issuer",
            url,
            "--oidc-audience",
            "registry",
            "--claim",
            "ref=refs/tags/*",
            "--claim",
            "/k8s.io/ns=ci",
        ]
        admin(node, "robot", "add", "ci", *trust)
        admin(node, "grant", "add", "robot:ci", "push", "*")
        (tmp_path / "jwks").write_text(json.dumps({"keys": keys}), encoding="utf-8-sig")
        admin(node, "robot", "add", "offline", *trust, "--jwks-file", tmp_path / "jwks")
        admin(node, "auth", "enable")
        assert [ping(id_token(), node), ping(id_token(robot="offline"), node)] == [503, 200]

        with issuer(port, pki.issue(tmp_path, "issuer", ca, ("localhost",)), keys):
            wait_for(lambda: ping(id_token(), node) == 200, "the issuer's keys", 10)
            caller(bearer(id_token(), node, "repository:a:push"), node).image("a", "v1")
            for wrong in [
                id_token(ref="refs/heads/main"),
                id_token(ref=None),
                id_token(aud="other"),
                id_token(aud=None),
                id_token(iss="https://other.test"),
                id_token(exp=1),
                id_token(exp=None),
                id_token(nbf=int(time.time()) + 3600),
                id_token(later, header={"jwk": jwk(later, "1")}),
                id_token("k" * 32, algorithm="HS256"),
                id_token(None, algorithm="none"),
                id_token(robot="nobody"),
            ]:
                assert ping(wrong, node) == 401
            keys.append(jwk(later, "2"))
            wait_for(lambda: ping(id_token(later, "2"), node) == 200, "a rotated key", 10)
        assert ping(id_token(jti="cached keys"), node) == 200
        admin(node, "robot", "add", "ci", "--replace", *trust, "--claim", "jti=new")
        assert ping(id_token(jti="cached keys"), node) == 401
        expect(caller(id_token(jti="new"), node).tags("a"), 200)


def test_an_external_token_server_decides(tmp_path):
    ca, stranger = pki.issue(tmp_path, "ca"), pki.issue(tmp_path, "stranger")
    leaf, forged = (pki.issue(tmp_path, "leaf", ca), pki.issue(tmp_path, "forged", stranger))

    def token(signer, actions, name="a", kind="repository", **changed):
        access = [{"type": kind, "name": name, "actions": actions}]
        claims = {"iss": "sso", "aud": "registry", "sub": "ann", "exp": int(time.time()) + 600, "access": access}
        chain = [base64.b64encode(signer.certificate.public_bytes(Encoding.DER)).decode()]
        header = {"kid": "ABCD:EFGH"} if signer is ca else {"x5c": chain}
        return caller("Bearer " + jwt.encode(claims | changed, jwt.Key.load(signer.key, "ES256"), headers=header), node)

    settings = (
        '[token_server]\nrealm = "https://sso.test/token"\nservice = "registry"\nissuer = "sso"\n'
        f'certificates_file = "{ca.file}"\n'
    )
    with Cluster(1, settings) as cluster:
        (node,) = cluster.nodes
        challenge = expect(node.registry().tags("a"), 401).header("WWW-Authenticate")
        assert challenge == 'Bearer realm="https://sso.test/token",service="registry",scope="repository:a:pull"'
        for signer in (ca, leaf):
            token(signer, ["pull", "push"]).image("a", "v1")
        assert admin(node, "tag", "history", "a:v1")[0]["subject"] == "external:ann"
        assert token(leaf, ["*"], "catalog", "registry").request("GET", "/v2/_catalog").json() == {
            "repositories": ["a"]
        }
        expect(token(leaf, None).request("GET", "/v2/"), 200)
        expect(token(leaf, ["pull", "push"]).manifest("a", "v1", "DELETE"), 401)
        for wrong in [
            token(forged, ["*"]),
            token(leaf, ["*"], "b"),
            token(leaf, ["*"], aud="x"),
            token(ca, ["*"], exp=1),
        ]:
            expect(wrong.tags("a"), 401)


@pytest.mark.full
def test_a_kubernetes_service_account_logs_in(cluster, tmp_path):
    node = cluster.nodes[0]
    with kubernetes.api_server(tmp_path) as api:
        kubectl = api.kubectl
        kubectl("create", "serviceaccount", "builder")
        kubectl("create", "serviceaccount", "other")
        (tmp_path / "jwks").write_text(kubectl("get", "--raw", "/openid/v1/jwks"))
        trust = [f"--oidc-issuer={kubernetes.ISSUER}", "--oidc-audience=registry", f"--jwks-file={tmp_path}/jwks"]
        admin(node, "robot", "add", "k8s", *trust, "--claim", "/kubernetes.io/serviceaccount/name=builder")
        for account, status in [("builder", 200), ("other", 401)]:
            login = basic("k8s", kubectl("create", "token", account, "--audience=registry"))
            assert [ping(login, one) for one in cluster.nodes] == [status] * 3
