"""Names that programs depend on, one a line: commands, flags, variables, config keys, JSON keys, metrics, routes."""

import json
import re
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from compat import governed
from compat.content import UPLOAD, admin, populate, stopped_cluster
from compat.peer import URL, peer
from harness import interface, pki
from harness.cluster import Cluster, Node, binary, wait_for
from harness.images import tar_of, write_layout
from harness.logins import PASSWORD, basic, caller
from harness.probes import samples
from harness.registry import OCI_CONFIG, descriptor, encode, expect, sha256
from harness.remotes import object_store
from harness.secret import NO_SECRET
from harness.shell import run
from healing import blob_files
from operating import clusterctl
from trusting import Authority, own_certificates

# Labels whose values depend on the build, on ports, on timing or on the content.
VOLATILE_LABEL = re.compile(r'\b(version|registry|status|code|le|repository|tag)="[^"]*"')
# The global options of clusterctl. They are tried in two groups, because an option may be given only once.
GLOBAL_OPTIONS = (
    ("--endpoints=127.0.0.1:1", "--identity=file", "--secret-file=file", "--socket=file", "--output=json"),
    ("--server=http://127.0.0.1:1", "-o=json"),
)


def key_paths(value: object, path: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}.{key}"
            yield from key_paths(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from key_paths(inner, f"{path}[]")


def schema_paths(schema: Any, schemas: dict[str, Any], path: str = "", within: tuple[str, ...] = ()) -> Iterator[str]:
    """`key_paths` of everything that an OpenAPI schema allows. The names of schemas are not part of the interface."""
    name = schema.get("$ref", "").rpartition("/")[2]
    if name and name not in within:
        yield from schema_paths(schemas[name], schemas, path, (*within, name))
    for key, inner in schema.get("properties", {}).items():
        yield f"{path}.{key}"
        yield from schema_paths(inner, schemas, f"{path}.{key}", within)
    for keyword, step in (("items", "[]"), ("additionalProperties", ".*")):
        if isinstance(schema.get(keyword), dict):
            yield from schema_paths(schema[keyword], schemas, path + step, within)
    for keyword in ("allOf", "anyOf", "oneOf"):
        for inner in schema.get(keyword, []):
            yield from schema_paths(inner, schemas, path, within)


def rest_api(node: Node) -> Iterator[str]:
    document = expect(node.registry().request("GET", "/api/v1/openapi.json"), 200).json()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"rest {method.upper()} {path}"
            yield route
            yield from (f"{route} {one['in']} {one['name']}" for one in operation.get("parameters", []))
            bodies = {"request": operation["requestBody"]} if "requestBody" in operation else {}
            for part, body in (bodies | operation["responses"]).items():
                yield f"{route} {part}"
                for content in body.get("content", {}).values():
                    keys = schema_paths(content.get("schema", {}), document["components"]["schemas"])
                    yield from (f"{route} {part} {key}" for key in keys)


def metrics(node: Node) -> set[str]:
    # A request is counted when it ends, which can be after its client has the last byte.
    wait_for(lambda: samples(node)["argosy_http_requests_in_flight"] == 1, "only the scrape is in flight", 20)
    return {"metric " + VOLATILE_LABEL.sub(r"\1", name) for name in interface.metrics(node)}


def accepts(command: str, *options: str) -> bool:
    """Runs nothing: the parser either refuses an unknown option, or reaches --help."""
    program, *words = command.split()
    return bool(run(binary(program), *words, *options, "--help", check=False, **NO_SECRET).returncode == 0)


def command_line() -> Iterator[str]:
    for command, page in interface.help_pages().items():
        yield f"cli {command}"
        # The help of a subcommand does not list the global options.
        for options in GLOBAL_OPTIONS:
            if command.startswith("clusterctl") and accepts(command, *options):
                yield from (f"cli {command} {option.partition('=')[0]}" for option in options)
        for flags in re.findall(r"^ {2,6}((?:-\w, )?--[\w-]+)", page, re.M):
            yield from (f"cli {command} {flag}" for flag in flags.split(", ") if flag not in ("-h", "--help"))
        yield from (f"cli {command.split()[0]} ${name}" for name in re.findall(r"\[env: (\w+)", page))


class Tour:
    """Takes a cluster from `init` to a lost quorum, through every command that prints JSON."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node: Node = cluster.nodes[0]
        self.names: set[str] = set()

    def note(self, command: str, output: object) -> None:
        self.names.update(f"json {command} {path}" for path in key_paths(output))

    def call(self, command: str, *arguments: object) -> None:
        self.note(command, admin(self.node, *command.split(), *arguments))

    def form(self) -> None:
        voters, edge = self.cluster.nodes[:3], self.cluster.nodes[3]
        edge.environment["ARGOSY__NODE__BLOBS"] = "cache"
        # A scrub has a backlog only while it runs, so this node's scrub outlasts the tour.
        voters[1].environment["ARGOSY__SCRUB__BYTES_PER_SECOND"] = "1000"
        for node in self.cluster.nodes:
            node.environment["ARGOSY__CLUSTER__WAIT_FOR_INIT"] = "true"
            node.start()
        for node in self.cluster.nodes:
            node.wait_answers()
        self.call("init", *(f"--member={node.id}={node.grpc}" for node in voters))
        for node in voters:
            node.wait_ready()
        self.call("leader transfer", 1)
        self.call("member add", f"4={edge.grpc}")
        edge.wait_ready()
        wait_for(lambda: "argosy_cache_blobs gauge" in interface.metrics(edge), "the edge opens its cache", 20)
        # No event matches, so nothing is sent.
        self.call("webhook add", "hook", self.node.url, "--action", "none")
        self.call("webhook list")
        # Some metrics exist only for a quota.
        admin(self.node, "quota", "set", "quota/*", "1GiB")
        # The upstream does not have the digest. Its name is a label in the recorded metrics, so it must not change.
        with Cluster(1) as origin:
            self.call("upstream add", "own", origin.nodes[0].url)
            for number in range(32):
                self.node.registry().manifest(f"own/none{number}", sha256(b""))
            self.call("upstream list")
            self.call("upstream remove", "own")
        expect(self.node.registry().request("GET", "/v2/"), 200)
        self.names.update(metrics(self.node), metrics(edge), rest_api(self.node))

    def inspect(self) -> None:
        digests = sorted({path.rpartition("/")[2] for path in populate(self.node) if ":" in path})
        registry = self.node.registry()
        expect(registry.patch(registry.start("team/app"), UPLOAD), 202)
        for digest in (*digests, sha256(UPLOAD)):
            self.call("gc explain", digest)
        self.call("placement explain", registry.push_blob("team/app"))
        self.call("placement explain", "team/app")
        self.call("edge warm", "team/app:latest")
        self.call("edge set", "--max-absence", "3d")
        self.call("explain", "team/app:latest")
        self.call("explain", "team/app:deleted")
        self.call("placement set", self.node.directory / "rules.toml")
        self.call("tag history", "team/app", "latest")
        self.call("member token", 9)
        self.call("route add", "10.4.0.0/16", "--region", "eu")
        self.call("route list")
        self.call("route explain", "10.4.0.9")
        self.call("route remove", "10.4.0.0/16")
        self.call("debug bundle", "--out", self.cluster.directory / "bundle.tar.gz")
        for command in (
            *("status", "check", "member list", "certs status", "placement rules", "placement status"),
            *("gc dry-run", "gc run", "gc pause", "gc status", "gc resume"),
            *("repair status", "scrub start", "manifest list-deleted"),
            *("health", "bucket status", "rebalance start", "rebalance status", "rebalance stop"),
            *("job list", "edge list", "autopilot status", "backup schedule status", "skipped list"),
            *("upgrade hold", "upgrade status", "upgrade finalize", "placement goal", "whoami", "usage"),
        ):
            self.call(command)
        wait_for(lambda: admin(self.node, "scrub", "status")["nodes"][1]["backlog"], "a running scrub", 30)
        self.call("scrub status")
        self.call("manifest restore", "team/app", admin(self.node, "manifest", "list-deleted")[0]["digest"])
        expect(registry.manifest("team/app", "latest", "DELETE"), 202)
        self.call("tag restore", "team/app", "latest")

    def back_up(self) -> None:
        store = self.cluster.directory / "backups"
        created = admin(self.node, "backup", "create", "--to", store)
        self.note("backup create", created)
        self.call("backup list", "--from", store)
        self.call("backup fill", "--from", store)
        self.call("backup verify", "--from", store, "--repair")
        self.note("backup restore", admin(self.cluster.nodes[5], "backup", "restore", created["id"], "--from", store))
        for command in ("backup verify", "backup rules", "backup delete"):
            self.call(command, created["id"], "--from", store)

    def change_members(self) -> None:
        self.call("member demote", 3, "--allow-few")
        self.call("member promote", 3)
        self.call("member drain", 4)
        self.call("member remove", 4)
        self.call("member replace", 3, f"5={self.cluster.nodes[4].grpc}")

    def lose_quorum(self) -> None:
        for node in self.cluster.nodes[1:]:
            node.kill()
        wait_for(lambda: clusterctl(self.node, "recover"), "a recovery plan", 30)
        self.call("recover")
        self.node.kill()
        self.note("fsck", json.loads(run(binary(), "fsck", "--output", "json", "--data", self.node.directory / "data")))

    def lose_blob(self) -> None:
        with Cluster(1) as cluster:
            node, data = cluster.nodes[0], bytes(200_000)
            registry = node.registry()
            digest = registry.push_blob("team/app", data)
            manifest = {"schemaVersion": 2, "config": descriptor(OCI_CONFIG, data), "layers": []}
            registry.push_manifest("team/app", "v1", encode(manifest))
            for path in blob_files(node):
                path.unlink()
            wait_for(lambda: registry.blob("team/app", digest).status == 404, "the blob is lost", 20)
            self.names.update(metrics(node))

    def serve_site(self) -> None:
        with Cluster(1) as cluster:
            node, layer = cluster.nodes[0], bytes(200_000)
            node.registry().image("team/app", "v1", [layer])
            (node.directory / "images.txt").write_text("team/app:v1")
            admin(node, "imageset", "apply", "plant", "-f", node.directory / "images.txt", "--wait")
            admin(node, "route", "add", "127.0.0.1", "--region", "far")
            expect(node.registry().blob("team/app", sha256(layer)), 200)
            wait_for(lambda: "argosy_health_problems gauge" in interface.metrics(node), "a health check", 30)
            self.names.update(metrics(node))

    def use_certificates(self) -> None:
        with Cluster(1, start=False) as cluster:
            node = cluster.nodes[0]
            # A secret of its own: all other tests share one.
            node.environment = {"ARGOSY__CLUSTER__SECRET_FILE": ""}
            cluster.start()
            self.note("certs rotate", admin(node, "certs", "rotate", "--secret-file", node.directory / "data/secret"))
        with Cluster(1, start=False) as cluster:
            own_certificates(cluster, Authority(cluster.directory, "ca"))
            cluster.start()
            self.names.update(metrics(cluster.nodes[0]))
        with tempfile.TemporaryDirectory() as home, Cluster(1, pki.tls_settings(pki.issue(Path(home), "a"))) as cluster:
            page = run("curl", "--silent", "--insecure", f"https://{cluster.nodes[0].host}/metrics")
            self.names.update(f"metric {name}" for name in re.findall(r"^# TYPE (.*)$", page, re.M))

    def use_stores(self) -> None:
        with tempfile.TemporaryDirectory() as home, object_store(Path(home), "moto") as store:
            settings = f'{store.settings()}[backup]\nto = "{home}/backups"\n'
            with Cluster(1, settings) as cluster:
                node = cluster.nodes[0]
                wait_for(lambda: "argosy_backup_interval_seconds gauge" in interface.metrics(node), "a schedule", 30)
                # These requests come from background jobs, the last of which writes the reserve.
                wait_for(lambda: store.names("argosy/reserve"), "the reserve", 60)
                self.names.update(metrics(node))

    def govern(self) -> None:
        with peer(), stopped_cluster(1) as cluster:
            governed.install_scanner(cluster.nodes)
            cluster.start()
            population = governed.Population(cluster.nodes[0], self.note)
            population.add_all()
            call, home = population.call, population.snapshots
            call("sync run", "base")
            call("snapshot import", home / "delta.tar", "--map", "air=far", "--prune")
            call("snapshot inspect", home / "delta.tar")
            call("snapshot verify", home / "full.tar", "--key", home / "hq.pub")
            call("snapshot verify", home / "sealed.tar.001", "--key", home / "hq.pub")
            write_layout(home / "layout", [tar_of({"a": b"b"})])
            call("import", home / "layout", "--repository", "imported")
            call("apply", "-f", "-", stdin='[[quota]]\nrepositories = "other/*"\nlimit = "1GiB"\n')
            call("get", *governed.DOCUMENTS, "user", "token", "webhook")
            call("diff", "-f", "-", stdin='[[quota]]\nrepositories = "other/*"\nlimit = "1GiB"\n')
            call("imageset apply", "plant", "-f", "-", "--wait", stdin="fixed/app:v1")
            call("upstream add", "named", URL, "--namespace", "peer.test")
            call("mirror-config", "containerd", "--to", home / "mirrors")
            call("user passwd", "ann", "--password-stdin", stdin=PASSWORD)
            call("user import", "-", stdin=run("htpasswd", "-Bbn", "bob", "secret"))
            login = ("login", cluster.nodes[0].url, "--username", "ann", "--password-stdin")
            for words in (login, ("logout",)):
                output = run(
                    binary("clusterctl"),
                    "--output=json",
                    *words,
                    stdin=PASSWORD,
                    XDG_CONFIG_HOME=str(home),
                    **NO_SECRET,
                )
                self.note(words[0], json.loads(output))
            expect(caller(basic("ann"), cluster.nodes[0]).request("POST", "/v2/team/app/blobs/uploads/"), 403)
            call("requests", "--kind", "refused")
            for image in ("fixed/app:v1", "scanned/app:bad", "signed/app:good", "ci/app:pr-1"):
                call("explain", image, "--as", "user:ann")
            for command in (
                *governed.LISTS,
                *(f"{kind} list" for kind in (*governed.RULES, "webhook", "upstream", "snapshot", "snapshot trust")),
                *("auth status", "audit list", "audit verify", "sync status", "repo list"),
            ):
                call(command)
            for command, arguments in {
                "auth can-i": "user:ann pull team/app",
                "auth rotate-key": "",
                "repo show": "air/app",
                "tag list": "air/app",
                "manifest list": "air/app",
                "repo describe": "air/app text",
                "sync verify": "base",
                "release rewind": "air/* --to 1ms --dry-run",
                "auth password-policy": "--min-length 9",
                "webhook allow": "ci.example.com",
                "webhook disallow": "ci.example.com",
                "user disable": "bob",
                "user enable": "bob",
                "robot disable": "ci",
                "robot enable": "ci",
                "autopilot enable": "",
                "autopilot disable": "",
                "backup schedule set": f"--to {home}/scheduled --every 24h --keep 7",
                "backup schedule remove": "",
                "scan show": "scanned/app:bad",
                "scan find": governed.CVE,
                "scan wait": "scanned/app:good",
                "imageset list": "",
                "imageset status": "plant",
                "imageset remove": "plant",
                "retention resume": "",
                "signature verify": "signed/app:good",
                "retention run": "ci/*",
                "release rollback": "shop-1",
                "tag delete": "air/app:moved",
                "usage": "small/*",
                "manifest delete": "air/* --untagged --yes",
                "repo delete": "air/app",
                "immutable remove": "fixed/* v*",
                "quota remove": "small/*",
                "retention remove": "ci/* pr-*",
                "scan remove": "scanned/*",
                "signature remove": "signed/*",
                "snapshot trust remove": "hq",
                "sync remove": "base",
                "webhook remove": "hook",
                "grant remove": "robot:ci create team/*",
                "group remove": "devs",
                "robot remove": "ci",
                "user remove": "ann",
                "auth disable": "",
            }.items():
                call(command, *arguments.split())
            for line in clusterctl(cluster.nodes[0], "--output", "json", "events").splitlines():
                self.note("events", json.loads(line))


def collect() -> set[str]:
    with stopped_cluster(6, members=False) as cluster:
        tour = Tour(cluster)
        tour.form()
        tour.inspect()
        tour.back_up()
        tour.change_members()
        tour.lose_quorum()
        tour.lose_blob()
        tour.serve_site()
        tour.use_certificates()
        tour.use_stores()
        tour.govern()
    return {*tour.names, *command_line(), *(f"config {key}" for key in interface.config_keys())}


@cache
def names() -> set[str]:
    """Those of the binaries under test."""
    return collect()
