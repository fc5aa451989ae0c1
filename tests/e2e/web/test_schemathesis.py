"""Generated requests to the REST API: no server error, no response outside the OpenAPI document, and the node lives."""

import json
import os
import re

import pytest

from harness import artifacts
from harness.cluster import Cluster
from harness.logins import add_robot, add_user, basic, caller
from harness.probes import admin, samples
from harness.registry import expect
from harness.rest import Api
from harness.shell import run

pytestmark = pytest.mark.full

# Never generated: the node would dial the URL of a webhook, or of an upstream, sync rule or issuer in a document.
DIALLING = {"POST /webhooks", "POST /resources", "POST /webhooks/{name}/test"}
# Read and found to take no address. A robot made here has no issuer, and the node has no scanner.
HARMLESS = {
    *(f"POST /{path}" for path in ("users", "robots", "memberships", "grants", "tokens", "retention/run")),
    *(f"POST /{path}" for path in ("gc/run", "gc/pause", "gc/resume", "releases", "releases/{name}/rollback")),
    "POST /repositories/{name}/-/tags/{tag}/rollback",
    "POST /repositories/{name}/-/deleted/{digest}/restore",
    *(f"POST /repositories/{{name}}/-/images/{{reference}}/{verb}" for verb in ("scan", "copy", "block")),
    "POST /releases/rewind",
    "PUT /repositories/{name}/-/readme",
    # The settings that take an address need an operator.
    "POST /settings",
    "PUT /maintenance",
    "PUT /repositories/{name}/-/description",
    "PUT /users/{name}/password",
}
CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)
CONFIG = """\
max-redirects = 0
continue-on-failure = true
suppress-health-check = ["all"]

[auth]
auto-signup = false

[generation]
database = "none"
with-security-parameters = false

[checks.not_a_server_error]
expected-statuses = ["2xx", "3xx", "4xx", "503"]

# Another method on a path could be an excluded operation.
[phases.coverage]
unexpected-methods = []

[parameters]
# A long poll would use up the time.
"query.wait" = 0
"""


def writes(document):
    return {
        f"{method.upper()} {path.removeprefix('/api/v1')}"
        for path, operations in document["paths"].items()
        for method in operations.keys() - {"get", "delete"}
    }


def populate(node, login, home):
    """Returns values that name something, so that requests get past 404. Schemathesis puts no slash in a path value."""
    registry = caller(login, node)
    index = artifacts.index(registry, "app", "multi")
    old, new = (artifacts.image(registry, "app", "v1") for _ in range(2))
    artifacts.attach(registry, "app", new, "application/spdx+json")
    artifacts.chart(registry, "chart", "1.0.0")
    expect(registry.manifest("app", old["digest"], "DELETE"), 202)
    add_user(node, "ann", "push")
    add_robot(node, "ci", "pull")
    admin(node, "group", "add", "devs", "ann")
    admin(node, "grant", "add", "anonymous", "pull", "app")
    admin(node, "immutable", "add", "app", "multi")
    admin(node, "quota", "set", "app", "1GiB")
    admin(node, "retention", "add", "app", "--keep-last", 5)
    (home / "release.toml").write_text('name = "r1"\n[[tag]]\nsource = "app:v1"\ntarget = "app:live"\n')
    admin(node, "release", "apply", home / "release.toml")
    digests = [one["digest"] for one in (index, old, new)]
    subjects = ["user:ann", "robot:ci"]
    fields = {"subject": subjects, "member": subjects, "group": ["devs"], "role": ["pull", "push"]}
    return {
        "path.name": ["app", "chart", "ann", "ci", "r1"],
        "path.tag": ["v1", "multi", "live"],
        "path.reference": ["v1", "multi", "1.0.0", *digests],
        "path.digest": digests,
        "path.kind": ["immutable", "quota", "retention", "grant", "robot"],
        "body.owner": subjects,
        "body.revision": [change["revision"] for change in admin(node, "tag", "history", "app", "v1")],
        **{f"{place}.{name}": values for place in ("query", "body") for name, values in fields.items()},
    }


def configuration(known):
    bindings = (f'"{name}" = {{ dictionary = "{name}", probability = 0.7 }}\n' for name in known)
    dictionaries = (f'[dictionaries."{name}"]\nvalues = {json.dumps(values)}\n' for name, values in known.items())
    return "".join((CONFIG, *bindings, *dictionaries))


def generate(node, home, examples, *options):
    done = run(
        *("schemathesis", "--no-color", "run", f"{node.url}/api/v1/openapi.json", "--url", node.url),
        *("--seed", os.environ.get("ARGOSY_TEST_SEED", "1"), "--max-examples", examples, "--workers", 1),
        *("--phases", "coverage,fuzzing", "--checks", ",".join(CHECKS), "--request-timeout", 120, "--no-shrink"),
        "--warnings=off",
        *(f"--exclude-name={name.replace(' ', ' /api/v1')}" for name in sorted(DIALLING)),
        *options,
        cwd=home,
        check=False,
    )
    print(done.stdout, done.stderr)
    assert node.ready()
    assert done.returncode == 0, "schemathesis failed: see its output"


def api_total(node, metric, label):
    pattern = re.compile(rf'argosy_http_{metric}_total\{{(?=.*operation="api").*{label}')
    return sum(value for series, value in samples(node).items() if pattern.match(series))


@pytest.mark.parametrize(("who", "examples"), [("anonymous", 60), ("administrator", 120)])
def test_generated_requests_get_documented_responses(who, examples, tmp_path):
    # No request can remove an administrator who is in a file.
    users, login = tmp_path / "htpasswd", basic("operator", "secret")
    users.write_text(run("htpasswd", "-Bbn", "operator", "secret"))
    with Cluster(1, f'[auth]\nhtpasswd_file = "{users}"\nhtpasswd_role = "admin"\n') as cluster:
        (node,) = cluster.nodes
        document = Api(node).document
        assert writes(document) == DIALLING | HARMLESS, "decide whether each new operation can make the node dial"
        assert "servers" not in document
        (tmp_path / "schemathesis.toml").write_text(configuration(populate(node, login, tmp_path)))
        headers = ("--header", f"Authorization: {login}") if who == "administrator" else ()
        # Deletes come last, or the other operations would find nothing.
        for methods in ("--exclude-method=DELETE", "--include-method=DELETE"):
            generate(node, tmp_path, examples, methods, *headers)
        assert api_total(node, "requests", 'status="503"') == api_total(node, "errors", 'code="UNAVAILABLE"')
        assert api_total(node, "requests", 'status="200"') > 100, "few requests got past validation"
        assert Api(node, login).get("webhooks")["webhooks"] == []
        assert admin(node, "get", "upstream", "sync") == {}
