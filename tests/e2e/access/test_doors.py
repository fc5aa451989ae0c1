"""Metrics, passwords, expelled nodes, client CAs and files are closed by default."""

import http.client
import os
import ssl

import pytest

from harness import pki
from harness.cluster import Cluster, binary, wait_for
from harness.fleet import Fleet
from harness.logins import add_robot, add_user, caller, set_password
from harness.probes import admin, attempt
from harness.registry import Unexpected
from harness.shell import run


@pytest.fixture
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def test_metrics_need_a_reader_even_without_a_quorum():
    with Cluster(2) as cluster:
        node, other = cluster.nodes
        token = admin(node, "robot", "add", "prometheus")["token"]
        admin(node, "grant", "add", "robot:prometheus", "auditor", "*")
        logins = [None, add_user(node, "nobody"), add_robot(node, "team", "pull", "team/*"), f"Bearer {token}"]
        admin(node, "auth", "enable")
        other.kill()
        wait_for(lambda: node.registry().request("GET", "/readyz").status == 503, "no quorum", 30)
        responses = [caller(login, node).request("GET", "/metrics") for login in logins]
        assert [response.status for response in responses] == [401, 403, 200, 200]
        assert b"argosy_consensus_has_quorum 0" in responses[3].body


def test_a_new_password_needs_eight_characters_except_a_configured_first_one(tmp_path):
    (tmp_path / "first").write_text("a")
    with Cluster(1, f'[auth]\nadmin_password_file = "{tmp_path}/first"\n') as cluster:
        (node,) = cluster.nodes
        for verb, name in (("add", "ann"), ("passwd", "admin")):
            with pytest.raises(Unexpected, match="at least 8 characters"):
                set_password(node, verb, name, "1234567")
            set_password(node, verb, name, "12345678")
        assert "fewer than 8" in admin(node, "auth", "password-policy", "--min-length", "4")["warnings"][0]


def test_a_node_that_missed_a_rotation_stops_serving_and_stays_stopped(tmp_path, fleet_settings):
    with Fleet(tmp_path) as fleet:
        first = fleet.init()
        first.start()
        first.wait_ready()
        edge = fleet.join("--edge")
        first.admin("edge", "set", "--max-absence", "3d")
        login = ("--user", f"admin:{fleet.password}")
        wait_for(lambda: fleet.status(edge, "/v2/", *login) == 200, "the edge serves", 30)
        edge.stop()
        wait_for(lambda: first.admin("certs", "rotate", "--remove-absent-edges"), "a rotation", 30, 1)
        edge.start()
        wait_for(lambda: "different secret" in fleet.curl(edge, "/v2/", *login), "the edge knows", 30)
        first.stop()
        for _ in range(4):
            paths = ("/v2/", "/v2/token", "/api/v1/repositories", "/readyz?for=pull")
            assert {fleet.status(edge, path, *login) for path in paths} == {503}


def test_a_connection_ends_when_its_client_ca_is_removed(tmp_path):
    kept, removed, bundle = pki.issue(tmp_path, "kept"), pki.issue(tmp_path, "removed"), tmp_path / "clients"
    bundle.write_text(kept.file.read_text() + removed.file.read_text())
    settings = pki.tls_settings(pki.issue(tmp_path, "server", kept, ("127.0.0.1",)))
    with Cluster(1, f'{settings}client_ca_file = "{bundle}"\nclient_certificate_login = true\n') as cluster:

        def connect(issuer):
            context, ann = ssl.create_default_context(cafile=kept.file), pki.issue(tmp_path, "ann", issuer)
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            context.load_cert_chain(ann.file, ann.key_file)
            link = http.client.HTTPSConnection(cluster.nodes[0].host, context=context)
            link.connect()
            link.auto_open = 0
            return link

        def works(link):
            try:
                link.request("GET", "/v2/")
                return link.getresponse().read() == b"{}"
            except (OSError, http.client.HTTPException):
                return False

        links = [connect(kept), connect(removed)]
        assert [works(link) for link in links] == [True, True]
        bundle.write_text(kept.file.read_text())
        wait_for(lambda: [works(link) for link in links] == [True, False], "only one connection ends", 10)


@pytest.mark.usefixtures("_usual_umask")
def test_other_users_cannot_read_backups_snapshots_or_redirected_secrets(tmp_path):
    with Cluster(1) as cluster:
        (node,), out = cluster.nodes, tmp_path / "out"
        node.registry().image("team/app", "v1")
        admin(node, "snapshot", "keygen", "--out", tmp_path / "key")
        admin(node, "backup", "create", "--to", out / "backups")
        export = ("snapshot", "export", "--key", tmp_path / "key", "--to")
        for target in ("snapshot.tar", "directory/"):
            admin(node, *export, f"{out}/{target}")
        for number, words in enumerate(("robot add ci", "token create robot:ci", "member token 4", "certs new")):
            run("sh", "-c", f"{binary('clusterctl')} --endpoints {node.grpc} {words} >{out}/secret-{number}")
        run("sh", "-c", f"{binary()} config convert >{out}/argosy.toml")
        assert len(list(out.iterdir())) == 8
        assert [path for path in out.rglob("*") if path.stat().st_mode & 0o007] == []


@pytest.mark.usefixtures("_usual_umask")
def test_only_the_certificates_of_a_large_bundle_are_kept_and_a_login_stays_private(tmp_path):
    own, bundle = pki.issue(tmp_path, "own"), tmp_path / "bundle.pem"
    certificates = own.file.read_text() * 900
    assert len(certificates) > 400_000
    bundle.write_text(own.key_file.read_text() + certificates)
    default = tmp_path / "certs.d/_default/hosts.toml"
    default.parent.mkdir(parents=True)
    default.write_text('[host."https://old.example"]\nheader = { authorization = "Basic hush" }\n')
    default.chmod(0o600)
    with Cluster(1) as cluster, Cluster(1) as other:
        (node,), url = cluster.nodes, other.nodes[0].url
        admin(node, "upstream", "add", "hub", url, "--namespace", "docker.io", "--ca-file", bundle)
        admin(node, "webhook", "add", "hook", node.url, "--action", "none", "--ca-file", bundle)
        document = (
            f"[[upstream]]\nname = 'b'\nurl = '{url}'\nca = '''{own.key_file.read_text()}{own.file.read_text()}'''"
        )
        (tmp_path / "upstream.toml").write_text(document)
        admin(node, "apply", "-f", tmp_path / "upstream.toml")
        stored = admin(node, "get", "upstream")["upstream"]
        assert [one["ca"].strip() for one in stored] == [own.file.read_text().strip(), certificates.strip()]
        assert "PRIVATE" not in attempt(node, "--output=json", "webhook", "list").stdout
        flags = ("--to", tmp_path / "certs.d", "--url", "https://registry.test", "--ca-file", bundle)
        admin(node, "mirror-config", "containerd", *flags)
    files = {path: path.read_text() for path in (tmp_path / "certs.d").rglob("*") if path.is_file()}
    assert {text.partition("\n")[2] for path, text in files.items() if path.suffix == ".crt"} == {certificates}
    modes = [path.stat().st_mode & 0o077 for path, text in files.items() if "hush" in text]
    assert len(modes) > 1
    assert set(modes) == {0}
