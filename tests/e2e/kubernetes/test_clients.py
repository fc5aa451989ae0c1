"""Clients reach the chart's pods through Traefik, and kubelets pull from them, by the recipes of the manual."""

import contextlib
import json
import random

import pytest
import yaml

from e2e.kubernetes.machines import CONTROL_PLANE, HOST, SERVICE_ADDRESS, UNPINNED, three_machines
from e2e.kubernetes.manual import blocks
from e2e.kubernetes.release import stand_in_definition
from e2e.kubernetes.running import running
from harness.cluster import wait_for
from harness.daemons import daemon
from harness.images import layout_digest, tar_of, write_layout
from harness.registry import sha256
from harness.shell import run

pytestmark = [pytest.mark.full, pytest.mark.kubernetes, pytest.mark.timeout(1800)]

GATEWAY_GROUP = "gateway.networking.k8s.io"
# Traefik does not start its provider unless it can list all of these.
GATEWAY_KINDS = ["GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute", "TLSRoute", "ReferenceGrant", "BackendTLSPolicy"]


@pytest.fixture(scope="module")
def site():
    with three_machines() as site:
        site.api.create(*(stand_in_definition(GATEWAY_GROUP, kind) for kind in GATEWAY_KINDS))
        yield site


@pytest.fixture
def release(site, tmp_path):
    with running(site, tmp_path) as release:
        add_certificate(site, release.api)
        release.api.kubectl("create", "configmap", "registry-ca", f"--from-file=ca.crt={site.ca.file}")
        yield release
        # The next test uses the same host name.
        release.api.helm("uninstall", "argosy")


def add_certificate(site, api):
    files = ["--cert", site.certificate.file, "--key", site.certificate.key_file]
    api.kubectl("create", "secret", "tls", "registry-tls", *files)


@pytest.fixture(scope="module")
def controller_resources(site):
    """Creates what Traefik's own chart would."""
    api = site.api.restricted_namespace("gateways")
    add_certificate(site, api)
    listener = {
        "name": "https",
        "port": 443,
        "protocol": "HTTPS",
        "tls": {"mode": "Terminate", "certificateRefs": [{"group": "", "kind": "Secret", "name": "registry-tls"}]},
        "allowedRoutes": {"namespaces": {"from": "All"}},
    }
    specs = {
        ("GatewayClass", "traefik"): {"controllerName": "traefik.io/gateway-controller"},
        ("Gateway", "public"): {"gatewayClassName": "traefik", "listeners": [listener]},
    }
    for (kind, name), spec in specs.items():
        api.create({"apiVersion": f"{GATEWAY_GROUP}/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    ingress_class = {"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"}}
    api.create({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", **ingress_class})


@contextlib.contextmanager
def traefik(site, directory):
    transport = {"serverName": HOST, "rootCAs": [str(site.ca.file)]}
    (directory / "traefik-file.yaml").write_text(json.dumps({"http": {"serversTransports": {"argosy": transport}}}))
    flags = [
        "--global.checkNewVersion=false",
        f"--entryPoints.websecure.address={CONTROL_PLANE}:443",
        "--entryPoints.websecure.http.tls",
        blocks("Expose the registry")[1].strip(),
        "--providers.kubernetesGateway",
        "--providers.kubernetesIngress",
        f"--providers.file.filename={directory}/traefik-file.yaml",
    ]
    with daemon(
        directory / "traefik.log", (CONTROL_PLANE, 443), "traefik", *flags, KUBECONFIG=str(site.api.kubeconfig)
    ):
        yield


def as_client(directory, address, *command):
    """Runs a command for which the registry's name resolves to `address`."""
    (directory / "hosts").write_text(f"{address} {HOST}\n")
    named = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', directory / "hosts"]
    return run(*named, *command)


def copy(site, release, address, source, target):
    side = "src" if source.startswith("docker:") else "dest"
    password = release.secret("argosy-admin")["password"]
    login = [f"--{side}-creds=admin:{password}", f"--{side}-cert-dir={site.directory}/certs.d/{HOST}"]
    return as_client(release.directory, address, "skopeo", "--insecure-policy", "copy", *login, source, target)


def upload_slowly(site, release):
    """Sends one blob in a request that takes longer than Traefik allows by default."""
    data, file = random.randbytes(70_000), release.directory / "blob"
    file.write_bytes(data)
    password = release.secret("argosy-admin")["password"]
    curl = ["curl", "-fsS", "--cacert", site.ca.file, "--user", f"admin:{password}", "--limit-rate", "1000"]
    url = f"https://{HOST}/v2/app/blobs/uploads/?digest={sha256(data)}"
    body = ["-H", "Content-Type: application/octet-stream", "--data-binary", f"@{file}"]
    assert as_client(release.directory, CONTROL_PLANE, *curl, *body, "-w", "%{http_code}", url) == "201"


@pytest.mark.parametrize("pods", ["plain", "tls"])
@pytest.mark.parametrize("section", ["With the Gateway API", "With an Ingress"])
@pytest.mark.usefixtures("controller_resources")
def test_a_push_and_a_pull_pass_through_traefik(site, release, tmp_path, section, pods):
    examples = [blocks("Expose the registry")[0], *blocks(section)[: 2 if pods == "tls" else 1]]
    release.apply(*map(yaml.safe_load, examples))
    release.wait_voters(1, 2, 3)
    digest, image = (write_layout(tmp_path / "layout", [tar_of({"file": b"content"})]), f"docker://{HOST}/app:v1")
    with traefik(site, tmp_path):
        wait_for(lambda: copy(site, release, CONTROL_PLANE, f"oci:{tmp_path}/layout:v1", image), "a push", 20, 1)
        copy(site, release, CONTROL_PLANE, image, f"oci:{tmp_path}/pulled:v1")
        assert layout_digest(tmp_path / "pulled") == digest
        if (section, pods) == ("With the Gateway API", "plain"):
            upload_slowly(site, release)


def test_a_kubelet_pulls_with_the_token_of_the_pods_service_account(site, release):
    service = {"port": 443, "spec": {"clusterIP": SERVICE_ADDRESS}}
    release.apply(replicas=1, tls={"existingSecret": "registry-tls"}, service=service)
    release.wait_voters(1)
    source = f"docker-archive:{site.directory}/others.tar:argosy-pause:test"
    for name in ("shop/app", "other/app"):
        wait_for(lambda name=name: copy(site, release, SERVICE_ADDRESS, source, f"docker://{HOST}/{name}"), name, 20, 1)
    site.api.kubectl("create", "namespace", "shop")
    wait_for(lambda: site.api.kubectl("get", "serviceaccount/default", "--namespace=shop"), "the account exists", 20)
    for step in blocks("Pull with service account tokens", "pipelines.md")[2:]:
        release.type(step)

    for name in ("shop", "other"):
        site.api.kubectl("run", name, "--namespace=shop", f"--image={HOST}/{name}/app", "--image-pull-policy=Always")
    site.api.kubectl("wait", "pod/shop", "--namespace=shop", "--for=condition=Ready", "--timeout=5m")
    refused = "--for=jsonpath={.status.containerStatuses[0].state.waiting.reason}=ImagePullBackOff"
    site.api.kubectl("wait", "pod/other", "--namespace=shop", refused, "--timeout=5m")


def test_the_kubelet_deletes_a_preloaded_image_unless_it_is_pinned(site):
    def images():
        parent = site.processes["worker-1"].pid
        machine = run("pgrep", "--parent", parent)
        return run("nsenter", "--target", machine, "--mount", "ctr", "--namespace=k8s.io", "images", "list", "--quiet")

    wait_for(lambda: UNPINNED not in images(), "the kubelet has collected the unused images", 120, 2)
    assert "docker.io/library/argosy:" in images()
