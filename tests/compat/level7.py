"""Adds the records that version 0.6.0 and feature level 7 introduced to the cluster of `governed`."""

import json
from datetime import UTC, datetime, timedelta
from typing import Any

from compat import peer
from compat.governed import ALLOWED_CVE, CVE, ROOT, call
from harness import artifacts
from harness.cluster import Node, wait_for
from harness.logins import PASSWORD, basic, caller
from harness.probes import attempt
from harness.registry import expect

AUDITOR = "audrey"
BLOCK_REASON = "use v2 instead"
CHAT_PATH = "/chat"
SIGNATURE_TAG = f"sha256-{'0' * 64}.sig"


def lost_zones(node: Node) -> Any:
    return json.loads(attempt(node, "--output=json", "health").stdout)["zone_survival"]["lost_zones"]


def events(node: Node, action: str) -> Any:
    return call(node, "audit list", "--action", action)


def listings(node: Node) -> dict[str, Any]:
    return {
        "blocks": call(node, "manifest list-blocked"),
        "rescanned": call(node, "scan show", "unfixed/app:v1"),
        **{action: events(node, action) for action in ("quota.warning", "scan.refuse")},
    }


def add_scans(node: Node) -> None:
    registry = caller(ROOT, node)
    artifacts.image(registry, "unfixed/app", "v1", 100, CVE)
    artifacts.image(registry, "lapsed/app", "v1", 100)
    # The second scan of an image finds nothing new, so it writes only a status.
    for image in ("unfixed/app:v1", "unfixed/app:v1", "lapsed/app:v1"):
        call(node, "scan run", image)
    call(node, "scan set", "unfixed/*", "--block", "high", "--ignore-unfixed")
    soon = datetime.now(UTC) + timedelta(seconds=10)
    call(node, "scan set", "lapsed/*", "--block", "high", "--allow", f"{ALLOWED_CVE}={soon:%Y-%m-%dT%H:%M:%SZ}")
    wait_for(lambda: events(node, "scan.refuse"), "the allowance expires", 60, pause=1)


def populate(node: Node) -> dict[str, Any]:
    """Call it while the third node is down, so that a later version must apply the entries on that node."""
    wait_for(lambda: lost_zones(node), "the third zone is lost", 60, pause=0.5)
    registry = caller(ROOT, node)
    registry.image("blocked/app", "v1")
    call(node, "manifest block", "blocked/app:v1", "--reason", BLOCK_REASON)
    call(node, "user add", AUDITOR, "--password-stdin", stdin=PASSWORD)
    call(node, "grant add", f"user:{AUDITOR}", "auditor", "*")
    call(node, "grant add", f"user:{AUDITOR}", "create", "signatures/*")
    actions = [f"--action={action}" for action in ("tag.update", "quota.warning", "scan.refuse")]
    call(node, "webhook add", "chat", peer.URL + CHAT_PATH, "--format=slack", "--repos=chat/*", *actions)
    call(node, "quota set", "full/*", "10kB")
    artifacts.image(registry, "full/app", "v1", size=9_200)
    signer = caller(basic(AUDITOR), node)
    for _ in range(2):
        signer.image("signatures/app", SIGNATURE_TAG)
    add_scans(node)
    expect(registry.manifest("unfixed/app", "v1"), 200)
    recorded = listings(node)
    assert all(recorded.values()), recorded
    assert CVE in json.dumps(recorded["rescanned"])
    return recorded
