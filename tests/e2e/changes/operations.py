"""Every operation that has a plan, as each door spells it.

In the texts, $n is the name of a fresh namespace, and `Stage` of test_doors.py has the other words."""

from dataclasses import dataclass
from typing import Any

APP, IMAGES = "repositories/$n/app", "repositories/$n/app/-/images"
URL = "http://127.0.0.1:9"
RELEASE = {"name": "$n", "tag": [{"source": "$n/app:new", "target": "$n/app:live"}]}
RETENTION = {"retention": [{"repositories": "$n/*", "tags": "*", "keep_last": 1}]}
GRANT = {"subject": "robot:$n", "role": "pull", "repositories": "$n/*"}
MEMBER = {"group": "$n", "member": "robot:$n"}
ROBOT = "robot add $n"


@dataclass
class Operation:
    cli: str
    # Commands that come first; `user` adds the user $n.
    before: tuple[str, ...] = ()
    # Method, path and body.
    rest: tuple[Any, ...] = ()
    # Path and fields.
    ui: tuple[Any, ...] = ()
    document: dict[str, Any] | None = None
    # Whether a login may use the command.
    is_open: bool = True

    @property
    def command(self) -> str:
        words = self.cli.split()
        return " ".join(words[: {"apply": 1, "snapshot": 3}.get(words[0], 2)])


def rule(kind: str, cli: str, entry: dict[str, str]) -> Operation:
    document = {kind: [{"repositories": "$n/*", **entry}]}
    return Operation(cli, (), ("POST", "resources", document), (f"policies/{kind}", document[kind][0]), document)


def removal(kind: str, before: str, name: str = "$n/*") -> Operation:
    rest = ("DELETE", f"resources/{kind}?name={name.replace(' ', '%20')}")
    return Operation(f"{kind} remove $n/*", (before,), rest, (f"policies/{kind}/remove", {"name": name}))


def switch(kind: str, verb: str, before: str) -> Operation:
    account, ui = f"{kind}:$n", (f"access/{kind}s", {"action": verb, "name": "$n"})
    if verb == "enable":
        rest = ("DELETE", f"resources/disabled?name={account}")
        return Operation(f"{kind} enable $n", (before, f"{kind} disable $n"), rest, ui)
    document = {"disabled": [{"account": account}]}
    return Operation(f"{kind} disable $n", (before,), ("POST", "resources", document), ui, document)


CONTENT = [
    Operation("tag delete $n/app:live", (), ("DELETE", f"{APP}/-/tags/live"), (f"{APP}/-/tags", {"tag": "live"})),
    Operation(
        "tag restore $n/app:live",
        ("tag delete $n/app:live",),
        ("POST", f"{APP}/-/tags/live/rollback", {"revision": "$revision"}),
        (f"{APP}/-/tags/live/rollback", {"revision": "$revision"}),
    ),
    Operation(
        "tag copy $n/app:new $n/app:live",
        (),
        ("POST", f"{IMAGES}/new/copy", {"target": "$n/app:live"}),
        (f"{IMAGES}/new/copy", {"target": "live"}),
    ),
    Operation("manifest delete $n/app@$index", (), ("DELETE", f"{IMAGES}/$index"), (f"{IMAGES}/$index/delete", {})),
    Operation(
        "manifest delete $n/app --untagged",
        ("tag delete $n/app:multi",),
        ("DELETE", f"{APP}/-/untagged"),
        (f"{APP}/-/untagged/delete", {}),
    ),
    Operation(
        "manifest restore $n/app@$live",
        ("manifest delete $n/app@$live",),
        ("POST", f"{APP}/-/deleted/$live/restore"),
        (f"{APP}/-/deleted/$live/restore", {}),
    ),
    Operation(
        "manifest block $n/app@$own --reason $n",
        (),
        ("POST", f"{IMAGES}/$own/block", {"reason": "$n"}),
        (f"{IMAGES}/$own/block", {"reason": "$n"}),
        {"block": [{"digest": "$own", "reason": "$n"}]},
    ),
    Operation(
        "manifest unblock $n/app@$own",
        ("manifest block $own --reason $n",),
        ("DELETE", f"{IMAGES}/$own/block"),
        (f"{IMAGES}/$own/unblock", {}),
    ),
    Operation("repo delete $n/app --yes", (), ("DELETE", APP), (f"{APP}/-/delete", {})),
    Operation(
        "release apply release.json", (), ("POST", "releases", RELEASE), ("releases/apply", {"document": "$file"})
    ),
    Operation(
        "release rollback $n",
        ("release apply release.json",),
        ("POST", "releases/$n/rollback"),
        ("releases", {"name": "$n"}),
    ),
    Operation(
        "release rewind $n/* --to $start",
        ("manifest delete $n/app@$live",),
        ("POST", "releases/rewind", {"repositories": "$n/*", "to": "$start"}),
        ("releases/rewind", {"repositories": "$n/*", "to": "$start"}),
    ),
    Operation("retention run $n/*", ("retention add $n/* --keep-last 1",), ("POST", "retention/run?repositories=$n/*")),
]
RULES = [
    rule("immutable", "immutable add $n/*", {}),
    rule("quota", "quota set $n/* 1GiB", {"limit": "1GiB"}),
    rule("retention", "retention add $n/* none-* --keep-last 1", {"tags": "none-*", "keep_last": "1"}),
    rule("scan", "scan set $n/none/*", {"repositories": "$n/none/*"}),
    rule("signature", "signature set $n/* --key key.pub --require", {"keys": "$key", "required": "true"}),
    removal("immutable", "immutable add $n/*", "$n/* *"),
    removal("quota", "quota set $n/* 1GiB"),
    removal("retention", "retention add $n/* --keep-last 9", "$n/* *"),
    removal("signature", "signature set $n/* --key key.pub --require"),
    Operation(
        "scan remove $n/none/*",
        ("scan set $n/none/*",),
        ("DELETE", "resources/scan?name=$n/none/*"),
        ("policies/scan/remove", {"name": "$n/none/*"}),
    ),
    Operation("apply -f rules.json", (), ("POST", "resources", RETENTION)),
]
ACCESS = [
    Operation(
        "grant add robot:$n pull $n/*",
        (ROBOT,),
        ("POST", "grants", GRANT),
        ("access/grants", GRANT),
        {"grant": [GRANT]},
    ),
    Operation(
        "grant remove robot:$n pull $n/*",
        (ROBOT, "grant add robot:$n pull $n/*"),
        ("DELETE", "grants?subject=robot:$n&role=pull&repositories=$n/*"),
        ("access/grants", {**GRANT, "action": "remove"}),
    ),
    Operation(
        "group add $n robot:$n",
        (ROBOT,),
        ("POST", "memberships", MEMBER),
        ("access/groups", {"name": "$n", "subject": "robot:$n"}),
        {"membership": [MEMBER]},
        is_open=False,
    ),
    Operation(
        "group remove $n robot:$n",
        (ROBOT, "group add $n robot:$n"),
        ("DELETE", "memberships?group=$n&member=robot:$n"),
        ("access/groups", {"name": "$n", "subject": "robot:$n", "action": "remove"}),
        is_open=False,
    ),
    Operation(
        ROBOT, (), ("POST", "robots", {"name": "$n"}), ("access/robots", {"name": "$n"}), {"robot": [{"name": "$n"}]}
    ),
    Operation(
        "robot remove $n",
        (ROBOT, "grant add robot:$n pull $n/*"),
        ("DELETE", "robots/$n"),
        ("access/robots", {"name": "$n", "action": "remove"}),
    ),
    Operation(
        "user remove $n", ("user",), ("DELETE", "users/$n"), ("access/users", {"name": "$n", "action": "remove"})
    ),
    *(
        switch(kind, verb, before)
        for kind, before in (("robot", ROBOT), ("user", "user"))
        for verb in ("disable", "enable")
    ),
    Operation(
        "token revoke $token",
        (ROBOT,),
        ("DELETE", "tokens/$token"),
        ("access/tokens", {"name": "$token", "action": "remove"}),
    ),
]
OTHERS = [
    Operation(
        f"webhook add $n {URL} --repos $n/none",
        (),
        ("POST", "webhooks", {"name": "$n", "url": URL, "repositories": ["$n/none"]}),
        ("webhooks", {"name": "$n", "url": URL, "repositories": "$n/none", "format": "docker"}),
    ),
    Operation(
        "webhook remove $n",
        (f"webhook add $n {URL} --repos $n/none",),
        ("DELETE", "webhooks/$n"),
        ("webhooks/remove", {"name": "$n"}),
    ),
    Operation("webhook allow $n.test", document={"allowed-host": [{"host": "$n.test"}]}),
    Operation(
        "webhook disallow $n.test", ("webhook allow $n.test",), ("DELETE", "resources/allowed-host?name=$n.test")
    ),
    Operation("imageset apply $n -f images.txt", document={"imageset": [{"name": "$n", "images": ["$n/app:live"]}]}),
    Operation("imageset remove $n", ("imageset apply $n -f images.txt",), ("DELETE", "resources/imageset?name=$n")),
    Operation("route add $network --region $n", document={"route": [{"network": "$network", "region": "$n"}]}),
    Operation(
        "route remove $network", ("route add $network --region $n",), ("DELETE", "resources/route?name=$network")
    ),
    Operation(f"upstream add $n-far {URL}", ui=("upstreams", {"name": "$n-far", "url": URL}), is_open=False),
    Operation(
        "upstream remove $n-far",
        (f"upstream add $n-far {URL}",),
        ui=("upstreams", {"name": "$n-far", "action": "remove"}),
        is_open=False,
    ),
    Operation(
        f"sync add $n --from {URL} --repos $n-far",
        ui=("sync", {"name": "$n", "url": URL, "repositories": "$n-far"}),
        is_open=False,
    ),
    Operation(
        "sync remove $n",
        (f"sync add $n --from {URL} --repos $n-far",),
        ui=("sync", {"name": "$n", "action": "remove"}),
        is_open=False,
    ),
    Operation("snapshot trust add $n $n.pub", is_open=False),
    Operation("snapshot trust remove $n", ("snapshot trust add $n $n.pub",), is_open=False),
]
OPERATIONS = [*CONTENT, *RULES, *ACCESS, *OTHERS]
# Each is `apply` or `Policies/Remove` of one entry, which needs a whole cluster, a locked name or single sign-on.
SHORTHANDS = {"auth password-policy", "edge set", "user unlock", "user unbind"}
# They concern the whole cluster, so operations/test_settings.py compares their doors.
SETTINGS = {"config set", "config unset"}
# They touch no tag and no rule of a repository. Those about the cluster have guards of their own.
WITHOUT_PLANS = {
    *(
        "user add",
        "auth enable",
        "auth disable",
        "autopilot enable",
        "autopilot disable",
        "member add",
        "member remove",
    ),
    *(
        "backup schedule set",
        "backup schedule remove",
        "backup restore",
        "backup delete",
        "bucket restore",
        "placement set",
    ),
}
