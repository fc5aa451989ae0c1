"""What the groups `bulk` and `breadth` time, in order. A test checks that no operation is left out.

A line is a command, or a route as `ID METHOD PATH [BODY]`. These marks may come first:

  !  The step changes something. It runs once, and the background work that follows counts too.
  +  The step only prepares others, and is not timed.
  ?  The command may exit with 1.
  @  The step goes to the second cluster.
"""

import re
from pathlib import Path

TABLE = Path(__file__).parents[2] / "proto/src/operations.rs"

BULK = """
! import zot
check
! backup create --to store
! argosy init --host localhost --restore store $machine
! snapshot keygen --out key
! snapshot export --key key --to all.tar
@! snapshot trust add hq key.pub --repos *
@! snapshot import all.tar --receipt receipt
! sync add copy --to $second --repos team0/app1 --no-events
! sync run copy
! sync run copy --output json
! sync verify copy
! scan set *
"""

READS = """
whoami; find app0; find v1.0; ? find nothing-like-it; find v1 --sort version; find $digest; find $layer; repo list
repo show $big; tag list $big; tag list $big --sort version; tag history $big:v1.0.1; manifest list $big
manifest list $big --untagged; manifest list-deleted; manifest list-blocked; explain $big:v1.0.1; release list
immutable list; quota list; retention list; scan list; scan show $big:v1.0.1; scan wait $big:v1.0.1
scan find CVE-2026-1000; ? scan find CVE-1999-1; signature list; ? signature verify $big:v1.0.1; get; diff -f rules.json
auth status; auth can-i user:bob push small/app; user list; group list; robot list; token list; grant list; ? health
status; requests; job list; audit list; audit list --principal nobody; audit verify; audit retention; events --since 0
webhook list; imageset list; upstream list; sync status; snapshot list; snapshot trust list; skipped list; usage
usage small/*; gc status; gc dry-run; gc explain $layer; backup schedule status; placement rules; placement status
placement goal; placement explain $layer; rebalance status; repair status; scrub status; member list; autopilot status
edge list; route list; route explain 127.0.0.1; upgrade status; certs status; ? mirror-config docker; config list
maintenance status; snapshot inspect all.tar; snapshot verify all.tar --key key.pub; backup list --from store
backup verify --from store; backup rules --from store $backup; completions bash; man; retention run --dry-run
get_caller GET whoami; list_users GET users; list_robots GET robots; list_memberships GET memberships
list_grants GET grants; list_tokens GET tokens; find_images GET images?q=app0; find_images GET images?q=nothing-like-it
list_repositories GET repositories; get_repository GET $in; list_repository_access GET $in/-/access
list_tags GET $in/-/tags; list_tags GET $in/-/tags?sort=version; list_tags GET $in/-/tags?sort=pushed
get_tag_history GET $in/-/tags/v1.0.1/history; list_images GET $in/-/images; list_images GET $in/-/images?untagged=true
get_image GET $in/-/images/v1.0.1; get_verdict GET $in/-/images/v1.0.1/verdict
explain_image GET $in/-/images/v1.0.1/explanation; list_deleted_images GET $in/-/deleted; get_cluster GET cluster
get_health GET health; list_requests GET requests; get_usage GET usage; get_gc GET gc; dry_run_gc GET gc/dry-run
explain_gc GET gc/explain/$layer; list_events GET events?since=0; list_audit_events GET audit
list_webhooks GET webhooks; list_snapshots GET snapshots; list_resources GET resources/quota
list_vulnerable_images GET vulnerabilities; find_vulnerability GET vulnerabilities/CVE-2026-1000
list_releases GET releases; get_maintenance GET maintenance; list_settings GET settings
repo activity $big; tag diff $big:v1.0.1 v1.0.3; scan summary; usage --by team; get_activity GET $in/-/activity
get_readme GET $in/-/readme; get_image_readme GET $in/-/images/v1.0.1/readme
compare_images GET diff?from=$big:v1.0.1&to=v1.0.3
"""

# The pages that these link to are timed too, except those of other repositories.
PAGES = """
?q=app0 ?q=nothing-like-it ?q=$layer $in $in?sort=version $in/-/tags/v1.0.1 $in/-/untagged $in/-/deleted
$in/-/images/v1.0.1 vulnerabilities?id=CVE-2026-1000 audit?principal=nobody
"""

CHANGES = """
! debug bundle --out bundle.tar.gz; ! certs new --out secret; ! certs operator --name ann --out ann.pem
! member token; ! login $first --username ann --password-stdin; ! logout; ! auth rotate-key
! auth password-policy --min-length 10; ! user add cy --password-stdin; ! user passwd cy --password-stdin
! user disable cy; ! user enable cy; ?! user unlock cy; ! user import users; ! group add all user:cy
! group remove all user:cy; ! user remove cy; ! robot add ci; ! robot disable ci; ! robot enable ci
! token create robot:ci; ! token revoke $token; ! grant add robot:ci pull *; ! grant remove robot:ci pull *
! robot remove ci; ! add_user POST users {"name":"cy","password":"a-long-password"}
! set_password PUT users/cy/password {"password":"another-password"}
! add_membership POST memberships {"group":"all","member":"user:cy"}
! remove_membership DELETE memberships?group=all&member=user:cy; ! remove_user DELETE users/cy
! add_robot POST robots {"name":"ci"}; ! create_token POST tokens {"owner":"robot:ci","lifetime_ms":100000}
! revoke_token DELETE tokens/$token; ! add_grant POST grants {"subject":"robot:ci","role":"pull","repositories":"*"}
! remove_grant DELETE grants?subject=robot:ci&role=pull&repositories=*; ! remove_robot DELETE robots/ci
! config set auth.requests_per_second=100000; ! config unset auth.requests_per_second
! change_settings POST settings {"set":{"auth.requests_per_second":"100000"}}; ! maintenance on; ! maintenance off
! start_maintenance PUT maintenance {}; ! end_maintenance DELETE maintenance
! webhook allow hooks.test; ! webhook disallow hooks.test; ! webhook add hook $hook --repos none
! webhook test hook; webhook deliveries hook; ! webhook resume; ! webhook remove hook
! add_webhook POST webhooks {"name":"hook","url":"$hook","repositories":["none"]}
! test_webhook POST webhooks/hook/test; ! remove_webhook DELETE webhooks/hook
! route add 192.0.2.0/24 --region asia; ! route remove 192.0.2.0/24; ! edge set --max-absence 3d
! upstream add far $second; ! upstream remove far; ! sync remove copy; @! snapshot trust remove hq
! immutable add * v*; ! immutable remove * v*; ! quota set * 1TiB; ! quota remove *
! retention add * --keep-last 100000; ! retention remove * --yes; ! signature set * --key cosign.pub
! signature remove *; ! apply_resources POST resources {"quota":[{"repositories":"*","limit":"1TiB"}]}
! remove_resource DELETE resources/quota?name=*; ! imageset apply all -f images.txt --wait; imageset status all
! imageset remove all; ! scan run $big:v1.0.1; ! request_scan POST $in/-/images/v1.0.1/scan
! repo describe $big text; ! set_description PUT $in/-/description {"description":"other"}
! set_readme PUT $in/-/readme {"readme":"text"}; repo readme $big
! tag copy $big:v1.0.1 $big:copy; ! tag delete $big:copy; ! tag restore $big:copy
! copy_tag POST $in/-/images/v1.0.3/copy {"target":"$big:rest"}; ! delete_tag DELETE $in/-/tags/rest
! roll_back_tag POST $in/-/tags/rest/rollback {"revision":$revision}
! manifest block $big@$digest --reason test; ! manifest unblock $big@$digest
! block_image POST $in/-/images/$digest/block {"reason":"test"}; ! unblock_image DELETE $in/-/images/$digest/block
! manifest delete $big@$digest; ! manifest restore $big@$digest
! delete_image DELETE $in/-/images/$digest; ! restore_image POST $in/-/deleted/$digest/restore
! release apply release.json; ! release rollback spring
! apply_release POST releases {"name":"fall","tag":[{"source":"$big:v1.0.1","target":"$big:fall"}]}
! roll_back_release POST releases/fall/rollback; ! retention run team0/*; ! retention resume
! run_retention POST retention/run; ! release rewind team0/* --to $start
! rewind POST releases/rewind {"repositories":"*","to":"$start"}; ! delete_untagged_images DELETE $in/-/untagged
! scan remove *; ! backup schedule set --to $home/scheduled --every 24h; ! backup schedule resume
! backup schedule remove; ! backup fill --from store; ! backup delete --from store --keep 1; ! scrub start
! rebalance start; ! rebalance stop; ! autopilot disable; ! autopilot enable; ! upgrade hold; ! upgrade finalize
! repo delete $big --yes; ! delete_repository DELETE repositories/team0/app1; ! gc pause; ! gc resume
! pause_gc POST gc/pause {"reason":"test"}; ! resume_gc POST gc/resume; ! gc run; ! run_gc POST gc/run
! gc run --now --yes; ! auth disable
"""

ACCOUNTS = """
+ user add ann --password-stdin; + user add bob --password-stdin; + grant add user:ann admin *
+ grant add user:bob owner small/*; ! apply -f rules.json; ! auth enable
"""

LEFT_OUT = {
    "they need more machines; the groups `join`, `failover` and `repair` time what they start": (
        "init, member add, member replace, member promote, member demote, member drain, member remove, "
        "leader transfer, recover, certs rotate, placement set, edge warm"
    ),
    "they need a bucket; see the group `stores`": "bucket claim, bucket leave, bucket restore, bucket status",
    "it needs an empty cluster, and `init --restore` makes the same calls": "backup restore",
    "they read or change one record, which needs single sign-on, TLS or a damaged archive": (
        "user bind, user unbind, certs ca, skipped dismiss"
    ),
}


def lines(script: str) -> list[str]:
    return [line.strip() for line in re.split("[;\n]", script) if line.strip()]


def split(line: str) -> tuple[str, list[str]]:
    """Returns the marks and the words of a line."""
    first, *rest = line.split()
    return (first, rest) if not first.strip("!+?@") else ("", [first, *rest])


def untimed() -> set[str]:
    """Returns the routes and commands of the table of operations that have neither a step nor a reason."""
    table = TABLE.read_text().partition("pub const OPERATIONS")[2]
    steps = [split(line) for line in lines(BULK + ACCOUNTS + READS + CHANGES)]
    timed = {" ".join(words[:count]) for marks, words in steps if "+" not in marks for count in (1, 2, 3)}
    left_out = {name for names in LEFT_OUT.values() for name in names.split(", ")}
    return set(re.findall(r'"([a-z][a-z_ -]*)"', table)) - timed - left_out
