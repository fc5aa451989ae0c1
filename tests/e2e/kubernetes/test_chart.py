"""The chart against a real API server and StatefulSet controller."""

import base64
import json
import re
import tomllib

import pytest
import yaml

from e2e.kubernetes.release import CHART, IMAGE, stand_in_definition
from harness.cluster import binary, wait_for
from harness.registry import Unexpected
from harness.releases import COMMIT
from harness.shell import run

pytestmark = pytest.mark.full

PEERS = [{"namespaceSelector": {"matchLabels": {"team": "ci"}}}]
EVERYTHING = {
    "image": {"digest": "sha256:" + "0" * 64},
    "imagePullSecrets": [{"name": "pull"}],
    "listenAddress": "[::]",
    "replicas": 5,
    "cluster": {"existingSecret": "own-cluster"},
    "auth": {"existingSecret": "own-admin"},
    "tls": {"existingSecret": "own-tls"},
    "persistence": {"size": "1Ti", "storageClass": "fast"},
    "service": {"type": "LoadBalancer", "annotations": {"a": "b"}, "spec": {"externalTrafficPolicy": "Local"}},
    "ingress": {"enabled": True, "className": "c", "host": "registry.example.com", "tlsSecret": "t"},
    "httpRoute": {"enabled": True, "host": "registry.example.com", "parentRefs": [{"name": "public"}]},
    "networkPolicy": {"enabled": True, "registryFrom": PEERS, "metricsFrom": PEERS},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "podAntiAffinity": "preferred",
    "zoneSpread": "DoNotSchedule",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "storage", "operator": "Exists"}],
    "priorityClassName": "system-cluster-critical",
    "serviceAccount": {"annotations": {"eks.amazonaws.com/role-arn": "role"}},
    "podLabels": {"team": "platform"},
    "podAnnotations": {"a": "b"},
    "extraEnv": [{"name": "SSL_CERT_FILE", "value": "/etc/roots/ca.crt"}],
    "extraVolumes": [{"name": "roots", "configMap": {"name": "roots"}}],
    "extraVolumeMounts": [{"name": "roots", "mountPath": "/etc/roots"}],
}
# Every key contains "hush".
BUCKET = {"access_key_id": "hush-id", "secret_access_key": 'hush "<&$$', "options": ["aws_session_token=hush,1"]}
KEYS = {
    "config": {
        "bucket": {"url": "s3://images", **BUCKET},
        "limits": {"blob_max_bytes": 10**10},
        "mirror": {"url": "https://upstream.example.com", "username": "hush-user", "password": "12345hush"},
        "notifications": {"endpoints": [{"name": "a", "url": "https://a.example/hush", "headers": ["Token: hush"]}]},
        "scan": {"arguments": ["--token=hush"]},
    },
    "extraEnv": [
        {"name": "AWS_REGION", "value": "eu-1"},
        {"name": "AWS_SECRET_ACCESS_KEY", "value": "hush$$(x)"},
        {"name": "OTEL_EXPORTER_OTLP_HEADERS", "value": "authorization=hush"},
        {"name": "HTTP_PROXY", "value": "user:hush@proxy.example.com:3128"},
        {"name": "GOOGLE_SERVICE_ACCOUNT", "value": '{"private_key": "hush"}'},
        {"name": "https_proxy", "value": "http://user:hush@proxy.example.com"},
        {"name": "AZURE_STORAGE_ACCOUNT_KEY", "value": "hush=="},
        {"name": "GOOGLE_SERVICE_ACCOUNT_KEY", "value": '{\n"private_key": "hush"}'},
    ],
}


@pytest.mark.parametrize("values", [{}, EVERYTHING, KEYS], ids=["defaults", "everything", "keys"])
def test_lint(values):
    run("helm", "lint", "--strict", CHART, IMAGE, "--values=-", stdin=json.dumps(values))


def rendered(setting):
    documents = yaml.safe_load_all(run("helm", "template", "argosy", CHART, IMAGE, "--set", setting))
    return {(one["kind"], "secrets" in one["metadata"]["name"]): one for one in documents if one}


def test_a_cloud_identity_labels_and_assigned_user_ids():
    found = rendered("serviceAccount.annotations.role=r,podLabels.team=a,openshift=true")
    assert found["ServiceAccount", False]["metadata"]["annotations"] == {"role": "r"}
    assert "annotations" not in found["ServiceAccount", True]["metadata"]
    assert found["Job", True]["spec"]["template"]["metadata"]["labels"] == {"team": "a"}
    for workload in (found["Job", True], found["StatefulSet", False]):
        context = workload["spec"]["template"]["spec"]["securityContext"]
        assert context["runAsNonRoot"]
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & set(context)

    found = rendered("serviceAccount.name=own")
    assert ("ServiceAccount", False) not in found
    assert found["StatefulSet", False]["spec"]["template"]["spec"]["serviceAccountName"] == "own"
    assert [found[kind, False]["subjects"][0]["name"] for kind in ("RoleBinding", "ClusterRoleBinding")] == ["own"] * 2


def by_kind(values):
    text = run("helm", "template", "argosy", CHART, IMAGE, "--values=-", stdin=json.dumps(values))
    return {one["kind"]: one for one in yaml.safe_load_all(text) if one}


def variables(stateful_set):
    return stateful_set["spec"]["template"]["spec"]["containers"][0]["env"]


def test_keys_and_passwords_reach_a_node_only_through_a_secret(tmp_path):
    found = by_kind(KEYS)
    secret = found.pop("Secret")
    assert "hush" not in json.dumps(found)
    assert {"name": "AWS_REGION", "value": "eu-1"} in variables(found["StatefulSet"])
    given = {}
    for variable in variables(found["StatefulSet"]):
        if source := variable.get("valueFrom", {}).get("secretKeyRef"):
            assert source["name"] == secret["metadata"]["name"]
            given[variable["name"]] = base64.b64decode(secret["data"][source["key"]]).decode()
    assert given["AWS_SECRET_ACCESS_KEY"] == "hush$(x)"
    assert given["GOOGLE_SERVICE_ACCOUNT_KEY"] == KEYS["extraEnv"][-1]["value"]

    file = tmp_path / "argosy.toml"
    file.write_text(found["ConfigMap"]["data"]["argosy-0.toml"])
    read = tomllib.loads(run(binary(), "config", "convert", "--config", file, **given))
    assert {section: read[section] for section in KEYS["config"]} == KEYS["config"]


@pytest.mark.parametrize("key", ["hush-id", "hush=="], ids=["config", "extraEnv"])
def test_a_new_key_replaces_the_pods(key):
    changed = json.loads(json.dumps(KEYS).replace(key, "new"))
    assert by_kind(changed)["StatefulSet"]["spec"]["template"] != by_kind(KEYS)["StatefulSet"]["spec"]["template"]


def test_variables_from_an_existing_secret_stay_as_given_and_override_config():
    own = [
        {"name": "ARGOSY__BUCKET__SECRET_ACCESS_KEY", "valueFrom": {"secretKeyRef": {"name": "own", "key": "key"}}},
        {"name": "AWS_SECRET_ACCESS_KEY", "value": "$(ARGOSY__BUCKET__SECRET_ACCESS_KEY)"},
    ]
    found = by_kind({"config": {"bucket": {"secret_access_key": "hush"}}, "extraEnv": own})
    assert [one for one in variables(found["StatefulSet"]) if "ACCESS_KEY" in one["name"]] == own
    assert "Secret" not in found
    assert "hush" not in json.dumps(found)


@pytest.mark.parametrize(
    ("values", "level"),
    [({}, "tags"), ({"config": {"registry": {"read_level": "local"}}}, "local")],
    ids=["default", "chosen"],
)
def test_the_read_level_comes_from_the_file_of_each_pod(values, level):
    found = by_kind(values)
    files = found["ConfigMap"]["data"].values()
    assert [tomllib.loads(file)["registry"]["read_level"] for file in files] == [level] * 3
    assert "READ_LEVEL" not in json.dumps(variables(found["StatefulSet"]))


def test_each_release_has_its_own_job_for_the_alert_rules():
    def job(namespace, name):
        flags = [IMAGE, "--namespace", namespace, "--set=serviceMonitor.enabled=true"]
        documents = [one for one in yaml.safe_load_all(run("helm", "template", name, CHART, *flags)) if one]
        (label,) = (one["spec"]["jobLabel"] for one in documents if one["kind"] == "ServiceMonitor")
        (value,) = filter(None, (one["metadata"].get("labels", {}).get(label) for one in documents))
        return value

    names = [("a-b", "c"), ("a", "b-c"), ("a", "c"), ("n" * 63, "one"), ("n" * 63, "two")]
    jobs = {job(*name) for name in names}
    assert len(jobs) == len(names)
    assert all(re.fullmatch(r"argosy[\w.-]{1,57}", job) for job in jobs)


def test_the_values_of_the_last_release_are_accepted_without_the_new_defaults(release, tmp_path):
    run("git", "archive", "--output", tmp_path / "chart.tgz", f"{COMMIT}:deploy/helm", cwd=CHART.parents[2])
    release.api.helm(
        "install",
        "argosy",
        tmp_path / "chart.tgz",
        IMAGE,
        "--set=ingress.enabled=true,ingress.host=a,ingress.tlsSecret=a",
    )
    release.api.helm("upgrade", "argosy", CHART, "--reuse-values")


def test_the_chart_names_this_version():
    version = tomllib.loads((CHART.parents[2] / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert f"appVersion: {version}" in run("helm", "show", "chart", CHART).splitlines()


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("image.repository=", "image.repository is required"),
        ("replicas=0", "replicas"),
        ("replicas=4", "replicas"),
        ("replicas=5,scaleDownTo=3", "reset it to 0"),
        ("replicaCount=3", "replicaCount"),
        ("persistence.size=100", "size"),
        ("config.read_level=local", "read_level"),
        ("config.node.id=1", "config.node.id is set by the chart"),
        ("config.cluster.members=1=a:1", "config.cluster.members is set by the chart"),
        ("config.limits.drain_ms=90000", "config.limits.drain_ms is set by the chart"),
        ("nodeIds.argosy-1=3", "argosy-1"),
        ("nodeIds.other-1=102", "not a pod of this release"),
        ("nodeIds.argosy-0=100,nodeIds.argosy-1=100", "the same ID"),
        ("serviceAccount.name=a,serviceAccount.annotations.b=c", "set only one"),
        ("ingress.enabled=true,ingress.tlsSecret=a", "ingress.host is required"),
        ("httpRoute.enabled=true", "httpRoute.host is required"),
        ("httpRoute.enabled=true,httpRoute.host=a", "must name a Gateway"),
        (
            "tls.existingSecret=a,httpRoute.enabled=true,httpRoute.host=*.a,httpRoute.parentRefs[0].name=a",
            "without a wildcard",
        ),
        ("awaitRestore=true", "needs replicas=1"),
        ("offline.pod=argosy-0", "must both be set"),
        ("offline.pod=argosy-3,offline.command=fsck", "must be one of argosy-0, argosy-1, argosy-2"),
    ],
)
def test_bad_values_are_refused(setting, message):
    refused = run("helm", "template", "argosy", CHART, IMAGE, "--set", setting, check=False)
    assert refused.returncode != 0
    assert message in refused.stderr


def test_claims_survive_upgrade_rollback_and_reinstall(release, tmp_path):
    def kept():
        return release.uids("pvc")

    def template():
        return release.api.get("statefulset", "argosy")["spec"]["template"]

    release.apply()
    release.wait_pods(3)
    before, first = kept(), template()
    assert set(release.uids("pvc")) == {"data-argosy-0", "data-argosy-1", "data-argosy-2"}
    wait_for(lambda: release.api.get("pdb", "argosy")["status"]["expectedPods"] == 3, "the budget covers the pods", 30)
    assert release.api.get("service", "argosy-peers")["spec"]["publishNotReadyAddresses"]

    release.api.helm("package", CHART, "--version=9.0.0", "--app-version=9.0.0", "--destination", tmp_path)
    release.api.helm("upgrade", "argosy", tmp_path / "argosy-9.0.0.tgz", IMAGE, "--set=shutdown.drainSeconds=100")
    assert template()["spec"]["containers"][0]["image"].endswith(":9.0.0")
    assert template()["spec"]["terminationGracePeriodSeconds"] == 3600 + 120
    assert template()["spec"]["containers"][0]["livenessProbe"]["terminationGracePeriodSeconds"] == 120
    assert kept() == before

    release.api.helm("rollback", "argosy", "1")
    assert (template(), kept()) == (first, before)

    release.api.helm("uninstall", "argosy")
    release.wait_pods(0)
    release.apply()
    release.wait_pods(3)
    assert kept() == before


def test_a_configuration_change_replaces_one_pod_at_a_time(release):
    def report_ready(name):
        status = {
            "status": {
                "phase": "Running",
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}],
            }
        }
        release.api.kubectl("patch", "pod", name, "--subresource=status", "--patch", json.dumps(status))

    def replaced():
        return {name for name, uid in release.uids("pods").items() if uid != old[name]}

    release.apply()
    release.wait_pods(3)
    old, expected = release.uids("pods"), set()
    for name in old:
        report_ready(name)
    release.apply(config={"telemetry": {"level": "debug"}})
    for name in sorted(old, reverse=True):
        expected.add(name)
        wait_for(lambda: replaced() == expected, f"only {expected} are replaced", 30)
        report_ready(name)


def test_scaling_keeps_the_pod_template_and_the_claims(release):
    release.apply()
    template = release.api.get("statefulset", "argosy")["spec"]["template"]
    release.apply(replicas=5, nodeIds={"argosy-4": 105})
    release.wait_pods(5)
    assert release.api.get("statefulset", "argosy")["spec"]["template"] == template
    with pytest.raises(Unexpected, match="argosy-0 would remain, but is not ready"):
        release.apply(replicas=3)
    release.apply(replicas=3, scaleDownTo=3)
    release.wait_pods(3)
    assert len(release.uids("pvc")) == 5


def test_every_rendering_is_the_same():
    assert run("helm", "template", "argosy", CHART, IMAGE) == run("helm", "template", "argosy", CHART, IMAGE)


def test_the_cluster_secret_is_never_regenerated(release):
    release.apply()
    release.api.kubectl("delete", "jobs", "--all")
    with pytest.raises(Unexpected, match="Secret argosy-cluster is missing"):
        release.apply()


def test_volumes_grow_after_the_statefulset_is_orphaned(release):
    release.apply()
    release.wait_pods(3)
    pods = release.uids("pods")
    with pytest.raises(Unexpected, match="Forbidden"):
        release.apply(persistence={"size": "200Gi"})
    release.api.kubectl("delete", "statefulset", "argosy", "--cascade=orphan")
    release.apply(persistence={"size": "200Gi"})
    wait_for(lambda: release.api.get("statefulset", "argosy")["status"]["replicas"] == 3, "the pods are adopted", 30)
    assert release.uids("pods") == pods


def test_every_option_is_accepted_by_the_api_server(release):
    routes = [stand_in_definition("gateway.networking.k8s.io", kind) for kind in ("HTTPRoute", "BackendTLSPolicy")]
    release.api.create(stand_in_definition("monitoring.coreos.com", "ServiceMonitor"), *routes)
    wait_for(lambda: release.api.get("servicemonitors,httproutes,backendtlspolicies"), "the kinds are served", 30)
    release.apply(**EVERYTHING)
    release.wait_pods(5)
    assert release.api.get("ingress,networkpolicy,servicemonitor,httproute,backendtlspolicy", "argosy")["items"]
    assert not [name for name in release.uids("secrets") if name.startswith("argosy")]
    assert not release.uids("jobs")


def test_the_namespace_refuses_a_pod_that_is_not_restricted(release):
    release.apply(securityContext={"allowPrivilegeEscalation": True})
    wait_for(lambda: "violates PodSecurity" in release.api.kubectl("get", "events"), "the pod is refused", 30)
    assert not release.uids("pods")


@pytest.mark.parametrize(
    ("exposure", "remedy"),
    [
        ("service.type=LoadBalancer", "tls.existingSecret=own"),
        ("service.type=NodePort", "config.tls.hosts={registry.example.com}"),
        ("service.spec.externalIPs={192.0.2.1}", "tls.existingSecret=own"),
        ("ingress.enabled=true,ingress.host=registry.example.com", "ingress.tlsSecret=own"),
    ],
)
def test_passwords_leave_the_cluster_unencrypted_only_on_request(exposure, remedy):
    with pytest.raises(Unexpected, match="allowPlainHTTP"):
        rendered(exposure)
    for setting in (remedy, "tls.allowPlainHTTP=true"):
        assert ("Service", False) in rendered(f"{exposure},{setting}")


def test_only_the_pod_template_opens_a_registry_without_logins():
    found = rendered("auth.enabled=false")
    assert {"name": "ARGOSY__HTTP__OPEN", "value": "true"} in variables(found["StatefulSet", False])
    assert "open" not in json.dumps(found["ConfigMap", False]["data"])
    with pytest.raises(Unexpected, match="set by the chart"):
        rendered("config.http.open=true")
