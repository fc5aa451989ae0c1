"""The metrics of real nodes, and the alert rules and dashboard of deploy/monitoring on a real Prometheus."""

import json
import math
import random
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import pytest
from cryptography import x509

from e2e.docs.test_links import anchors
from harness import pki, repeatable, secret
from harness.cluster import Cluster, wait_for
from harness.daemons import daemon
from harness.http_raw import Client
from harness.ports import free_ports
from harness.probes import admin, samples
from harness.registry import OCI_CONFIG, descriptor, encode, expect, sha256
from harness.releases import COMMIT
from harness.shell import run
from trusting import Authority, identity, own_certificates

ROOT = Path(__file__).resolve().parents[3]
MONITORING = ROOT / "deploy/monitoring"
RULES, RULE_TESTS = MONITORING / "alerts.yml", MONITORING / "alerts_test.yml"
SELECTOR = re.compile(r"\b(?:argosy|process)_\w+(?:\{[^}]*\})?")


def get(address, target):
    return Client([f"http://{address}"]).request("GET", target)


class Monitored:
    """Three voters and an edge with every optional metric, and the Prometheus that scrapes them.

    All nodes have certificates that expire. The edge also has TLS and a metrics port."""

    def __init__(self, cluster, home):
        self.cluster, self.home = cluster, home
        *self.voters, self.edge = cluster.nodes
        self.prometheus, self.edge_metrics, self.closed = (f"127.0.0.1:{port}" for port in free_ports(3))
        self.targets = [*(node.host for node in self.voters), self.edge_metrics]
        self.https = pki.issue(home, "https")

    def scrape(self):
        job = {"job_name": "argosy", "scrape_interval": "500ms", "static_configs": [{"targets": self.targets}]}
        config = self.home / "prometheus.yml"
        config.write_text(json.dumps({"rule_files": [str(RULES)], "scrape_configs": [job]}))
        return daemon(
            self.home / "prometheus.log",
            ("127.0.0.1", int(self.prometheus.partition(":")[2])),
            "prometheus",
            f"--config.file={config}",
            f"--storage.tsdb.path={self.home / 'tsdb'}",
            f"--web.listen-address={self.prometheus}",
        )

    def start(self, origin):
        authority = Authority(self.home, "ca")
        own_certificates(self.cluster, authority)
        operator = identity(self.home, authority.issue("operator", ["operator.argosy"]), authority)
        key = secret.write(self.home / "encryption-key")
        self.edge.environment |= {
            "ARGOSY__NODE__BLOBS": "cache",
            "ARGOSY__TELEMETRY__METRICS_LISTEN": self.edge_metrics,
            "ARGOSY__TLS__CERTIFICATE_FILE": str(self.https.file),
            "ARGOSY__TLS__KEY_FILE": str(self.https.key_file),
        }
        for node in self.cluster.nodes:
            node.environment |= {
                **repeatable.STABLE_LEADER,
                "ARGOSY__CLUSTER__WAIT_FOR_INIT": "true",
                "ARGOSY__CLUSTER__ENCRYPTION_KEY_FILE": str(key),
            }
            node.start()
        for node in self.cluster.nodes:
            node.wait_answers()

        def clusterctl(*arguments):
            admin(self.voters[0], "--identity", operator, *arguments)

        clusterctl("init", *(f"--member={node.id}={node.grpc}" for node in self.voters))
        for node in self.voters:
            node.wait_ready()
        clusterctl("member", "add", f"{self.edge.id}={self.edge.grpc}")
        clusterctl("webhook", "add", "ci", f"http://{self.closed}/")
        clusterctl("backup", "schedule", "set", "--to", self.home / "backups")
        clusterctl("quota", "set", "team/*", "1GiB")
        origin.registry().image("team/app", "v1")
        source = f"http://{origin.host}"
        clusterctl("upstream", "add", "hub", source, "--ttl", "0")
        clusterctl("upstream", "add", "down", f"http://{self.closed}")
        clusterctl("sync", "add", "copy", "--from", source, "--repos", "team/app", "--prefix", "copy")
        self.edge.wait_ready()
        self.traffic()

    def traffic(self):
        for node in self.voters:
            registry = node.registry()
            image = registry.image("team/app", "v1")
            expect(registry.manifest("team/app", "v1"), 200)
            registry.holds("team/app", sha256(image.config), image.config)
            expect(registry.manifest("team/app", "absent"), 404)
            expect(registry.manifest("hub/team/app", "v1"), 200)
            expect(registry.manifest("down/app", "v1"), 503)

    def page(self, target):
        return expect(get(target, "/metrics"), 200).body.decode()

    def api(self, path, **parameters):
        response = get(self.prometheus, f"/api/v1/{path}?{urlencode(parameters)}")
        assert response.status == 200, f"{parameters}: {response.body.decode()}"
        return response.json()["data"]

    def query(self, expression):
        """The labels of each resulting series that has a finite value."""
        for name, value in {"$job": "argosy", "$instance": ".+", "$__rate_interval": "1m"}.items():
            expression = expression.replace(name, value)
        result = self.api("query", query=expression)["result"]
        return [series["metric"] for series in result if math.isfinite(float(series["value"][1]))]

    def wait_scraped(self):
        def is_scraped():
            return len(self.query("count_over_time(argosy_build_info[1m]) > 1")) == len(self.targets)

        wait_for(is_scraped, "two scrapes of every node", 30)
        wait_for(lambda: self.query("argosy_cache_blobs"), "the edge opens its cache", 20)

    def rules(self):
        wait_for(lambda: get(self.prometheus, "/-/ready").status == 200, "Prometheus is ready", 30)
        return [rule for group in self.api("rules")["groups"] for rule in group["rules"]]


@pytest.fixture(scope="module", autouse=True)
def rule_tests():
    """The rules' unit tests, which run while the cluster waits for its first election."""
    with ThreadPoolExecutor() as pool:
        yield pool.submit(run, "promtool", "test", "rules", RULE_TESTS)


@pytest.fixture(scope="module")
def monitored(tmp_path_factory):
    with Cluster(4, members=False, start=False) as cluster, Cluster(1) as origin:
        setup = Monitored(cluster, tmp_path_factory.mktemp("monitored"))
        # Prometheus needs seconds to find its targets, and the edge to open its cache: tests that wait come last.
        with setup.scrape():
            setup.start(origin.nodes[0])
            yield setup


def test_the_metrics_port_serves_only_metrics_and_probes(monitored):
    statuses = {"/metrics": 200, "/healthz": 200, "/readyz": 200, "/readyz?for=pull": 200, "/v2/": 404, "/": 404}
    assert {path: get(monitored.edge_metrics, path).status for path in statuses} == statuses
    curl = ("curl", "--silent", "--insecure", "--output", "/dev/null", "--write-out", "%{http_code}")
    statuses = {"/metrics": "404", "/healthz": "200", "/readyz": "200", "/v2/": "200"}
    assert {path: run(*curl, f"https://{monitored.edge.host}{path}") for path in statuses} == statuses


def test_expiry_is_that_of_the_certificates(monitored):
    page = monitored.page(monitored.edge_metrics)
    for name, file in (("tls", monitored.https.file), ("trust", monitored.home / f"node-{monitored.edge.id}.pem")):
        expiry = x509.load_pem_x509_certificate(file.read_bytes()).not_valid_after_utc.timestamp()
        assert f"\nargosy_{name}_certificate_expiry_timestamp_seconds {expiry:.0f}\n" in page


def test_counters_match_a_push_and_a_pull(monitored):
    node = monitored.voters[1]
    registry, data = node.registry(), random.randbytes(300_000)
    manifest = encode({"schemaVersion": 2, "config": descriptor(OCI_CONFIG, data), "layers": []})
    wait_for(lambda: samples(node)["argosy_http_requests_in_flight"] == 1, "only the scrape is in flight", 10)
    before = samples(node)

    upload = expect(registry.patch(registry.start("counted"), data[:100_000]), 202).location()
    expect(registry.finish(upload, sha256(data), data[100_000:]), 201)
    registry.push_manifest("counted", "v1", manifest)
    expect(registry.manifest("counted", "v1"), 200)
    expect(registry.blob("counted", sha256(data), "HEAD"), 200)
    registry.holds("counted", sha256(data), data)
    expect(registry.blob("counted", sha256(data), headers={"Range": "bytes=0-999"}), 206)
    error = expect(registry.manifest("counted", "absent"), 404).body

    expected = {
        'requests_total{operation="upload_start",status="202"}': 1,
        'requests_total{operation="upload_append",status="202"}': 1,
        'requests_total{operation="upload_finish",status="201"}': 1,
        'requests_total{operation="manifest_put",status="201"}': 1,
        'requests_total{operation="manifest_get",status="200"}': 1,
        'requests_total{operation="manifest_get",status="404"}': 1,
        'requests_total{operation="blob_head",status="200"}': 1,
        'requests_total{operation="blob_get",status="200"}': 1,
        'requests_total{operation="blob_get",status="206"}': 1,
        'errors_total{code="MANIFEST_UNKNOWN",operation="manifest_get"}': 1,
        'request_bytes_total{operation="upload_append"}': 100_000,
        'request_bytes_total{operation="upload_finish"}': 200_000,
        'request_bytes_total{operation="manifest_put"}': len(manifest),
        'response_bytes_total{operation="manifest_get"}': len(manifest) + len(error),
        'response_bytes_total{operation="blob_get"}': len(data) + 1000,
        'request_duration_seconds_count{operation="upload_start"}': 1,
        'request_duration_seconds_count{operation="upload_append"}': 1,
        'request_duration_seconds_count{operation="upload_finish"}': 1,
        'request_duration_seconds_count{operation="manifest_put"}': 1,
        'request_duration_seconds_count{operation="manifest_get"}': 2,
        'request_duration_seconds_count{operation="blob_head"}': 1,
        'request_duration_seconds_count{operation="blob_get"}': 2,
    }
    # A request is recorded when it ends, which can be after its client has the last byte.
    wait_for(lambda: samples(node)["argosy_http_requests_in_flight"] == 1, "only the scrape is in flight", 10)
    grown = {series: value - before.get(series, 0) for series, value in samples(node).items()}
    counted = {
        series.removeprefix("argosy_http_"): value
        for series, value in grown.items()
        if value and re.match(r'argosy_http_\w+_(total|count)\{(?!.*"probe")', series)
    }
    assert counted == expected
    assert grown["argosy_consensus_commit_duration_seconds_count"] >= 2
    for target in ("log", "index", "blob"):
        assert grown[f'argosy_storage_fsync_duration_seconds_count{{target="{target}"}}'] >= 1, target


def test_rules_pass_promtool(rule_tests):
    run("promtool", "check", "rules", "--lint-fatal", RULES)
    assert "SUCCESS" in rule_tests.result()


def test_every_alert_is_tested_and_documented(monitored):
    rules = monitored.rules()
    severities = {(rule["name"], rule["labels"]["severity"]) for rule in rules}
    assert set(re.findall(r'alertname="(\w+)", severity="(\w+)"', RULE_TESTS.read_text())) == severities
    guide = (ROOT / "deploy/docs/monitoring.md").read_text()
    assert set(re.findall(r"^\| `(Argosy\w+)` \| (\w+)", guide, re.M)) == severities
    for rule in rules:
        assert rule["duration"], rule["name"]
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}, rule["name"]
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        assert anchor in {"", *anchors(ROOT / page)}, rule["name"]


def test_new_metrics_pass_promtool(monitored):
    monitored.wait_scraped()
    recorded = (ROOT / "tests/compat/releases" / COMMIT / "names.txt").read_text()
    released = set(re.findall(r"^metric (\w+) ", recorded, re.M))
    for target in (monitored.targets[0], monitored.edge_metrics):
        done = run("promtool", "check", "metrics", stdin=monitored.page(target), check=False)
        # 3 is for lint findings, which released names have; 1 is for a page that does not parse.
        assert done.returncode == 3, done.stderr
        assert [line for line in done.stderr.splitlines() if line.split()[0] not in released] == []


def test_rules_select_series_that_exist(monitored):
    monitored.wait_scraped()
    # A healthy cluster has no 5xx to select.
    queries = [rule["query"].replace('status=~"5.."', 'status=~"4.."') for rule in monitored.rules()]
    selectors = {selector for query in queries for selector in SELECTOR.findall(query)}
    assert selectors
    assert [selector for selector in sorted(selectors) if not monitored.query(selector)] == []


def test_every_dashboard_query_returns_data(monitored):
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    queries = [target for panel in dashboard["panels"] if panel["type"] != "row" for target in panel["targets"]]
    assert {query["datasource"]["uid"] for query in queries} == {"${datasource}"}
    monitored.wait_scraped()
    # Rates and quantiles need requests between two scrapes.
    monitored.traffic()
    for query in queries:
        expression, legend = query["expr"], set(re.findall(r"\{\{(\w+)\}\}", query["legendFormat"]))
        wait_for(lambda expression=expression: monitored.query(expression), f"data for {expression}", 5)
        assert all(legend <= set(labels) for labels in monitored.query(expression)), expression
        for selector in SELECTOR.findall(expression.replace('status=~"5.."', 'status=~"4.."')):
            assert monitored.query(selector), selector

    choices = {}
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
            choices[variable["name"]] = {labels[label] for labels in monitored.query(selector)}
    assert choices == {"job": {"argosy"}, "instance": set(monitored.targets)}
