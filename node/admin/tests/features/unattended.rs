//! Observations and oracles for changes that run without a person: accounts, tokens, webhooks, files and releases.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use access::Credentials;
use metadata::imageset::ImageSets;
use metadata::query::{self, Attachments};
use metadata::resource;
use prost::Message as _;
use proto::admin::Plan;
use proto::resource::WebhookSecret;
use serde_json::Value;

use crate::observe::Observed;
use crate::oracles::{Verdict, none};
use crate::steps::{EXPIRED, Hook, Step};
use crate::world::{World, name};

/// The robots that steps disable, enable and remove. `root` is an administrator.
pub(crate) const ACCOUNTS: [&str; 2] = ["ci", "root"];

#[derive(Default)]
pub(crate) struct Accounts {
    /// The robots among [`ACCOUNTS`] whose own token is accepted.
    pub(crate) can_log_in: BTreeSet<&'static str>,
    /// True if a token that `root` made for `ci` is accepted.
    pub(crate) has_token_by_root: bool,
    /// True if the webhook sends an `Authorization` header.
    pub(crate) sends_header: bool,
    /// True if `imageset apply` was the last to write the set `deployed`.
    pub(crate) is_set_from_command: bool,
}

impl World {
    async fn accepts(&self, robot: &str, token: &str) -> bool {
        let credentials = Credentials::Basic {
            user: robot.to_owned(),
            password: token.to_owned(),
        };
        // Each attempt has its own address, so that failed logins are not throttled.
        let client = Ipv4Addr::from(0x7f00_0000 | (rand::random::<u32>() >> 8));
        let session = self.access.authenticate(&credentials, client.into()).await;
        session.is_ok()
    }

    pub(crate) async fn observe_accounts(&self) -> Accounts {
        let mut seen = Accounts::default();
        for robot in ACCOUNTS {
            if self.accepts(robot, &self.tokens[robot]).await {
                seen.can_log_in.insert(robot);
            }
        }
        if let Some(token) = &self.token_by_root {
            seen.has_token_by_root = self.accepts("ci", token).await;
        }
        let secret = self.fixture.vault.get(&webhook::secret_name("hook"));
        let secret = secret.unwrap().value.unwrap_or_default();
        seen.sends_header = !WebhookSecret::decode(secret.as_slice())
            .unwrap()
            .headers
            .is_empty();
        let set = resource::get::<ImageSets>(&self.fixture.images.log.snapshot(), "deployed");
        seen.is_set_from_command = set
            .unwrap()
            .is_some_and(|set| Some(set.revision.0) == self.deployed_at);
        seen
    }

    /// Runs the scans that are due for the tags that a step has set, as the leader would a moment later. Returns true if
    /// there were any.
    pub(crate) async fn scan_new_tags(&self, before: &Observed, after: &Observed) -> bool {
        let mut has_scanned = false;
        for (image, digest) in &after.tags {
            let name = name(image.split_once(':').unwrap().0);
            if before.tags.get(image) == Some(digest) {
                continue;
            }
            let view = self.fixture.images.log.snapshot();
            let closure = query::closure(&view, &name, [*digest], Attachments::None, usize::MAX);
            for (digest, record, _) in closure.unwrap().manifests {
                if !record.is_index && self.policies.awaits_scan(&name, digest).await.unwrap() {
                    self.scanner.scan(&name, digest);
                    has_scanned = true;
                }
            }
        }
        has_scanned
    }
}

/// Checks that the tags that a step set under `--strict` can still be pulled after their repository has scanned them.
pub(crate) fn new_tags_stay_pullable([before, after, scanned]: [&Observed; 3]) -> Verdict {
    let new = after
        .tags
        .iter()
        .filter(|(tag, digest)| before.tags.get(*tag) != Some(digest));
    none(
        "--strict accepted a tag that is refused after its repository's scan",
        new.filter(|(tag, _)| scanned.pulls.get(*tag) == Some(&false)),
    )
}

fn items(entry: Option<&Value>, key: &str) -> BTreeSet<String> {
    let list = entry.and_then(|entry| entry[key].as_array());
    let texts = list.into_iter().flatten().flat_map(Value::as_str);
    texts.map(str::to_owned).collect()
}

impl Hook {
    fn can_match(&self) -> bool {
        match self.action {
            "manifest.push" | "tag.*" => true,
            "grant.*" => self.format != "docker" && self.repositories.is_none(),
            _ => false,
        }
    }
}

/// Checks a step whose plan had no warning.
pub(crate) fn nothing_is_worse(step: &Step, before: &Observed, after: &Observed) -> Verdict {
    let (was, is) = (&before.accounts, &after.accounts);
    if matches!(step, Step::Apply(..) | Step::Reapply | Step::Prune) {
        none(
            "strict let a file enable an account",
            is.can_log_in.difference(&was.can_log_in),
        )?;
        let key = ("imageset".to_owned(), "deployed".to_owned());
        let [old, new] = [before, after].map(|seen| items(seen.resources.get(&key), "images"));
        none(
            "strict let a file drop images from a set that a command wrote",
            old.difference(&new).filter(|_| was.is_set_from_command),
        )?;
    }
    let has_left = was.can_log_in.contains("root") && !is.can_log_in.contains("root");
    none(
        "--strict gave no warning about a token that still works after its creator lost access",
        (has_left && is.has_token_by_root).then_some(step),
    )?;
    if let Step::Webhook(hook) = step {
        none(
            "--strict accepted a webhook that gets no event",
            (!hook.can_match() && before.hook_is_not(hook)).then_some(hook),
        )?;
        none(
            "--strict accepted a webhook that lost its header",
            (was.sends_header && !is.sends_header).then_some(hook),
        )?;
    }
    if !step.changes_rules() {
        return Ok(());
    }
    let opened = after
        .pulls
        .iter()
        .filter(|(image, is_served)| **is_served && before.pulls.get(*image) == Some(&false));
    none("--strict accepted weaker pull rules", opened)?;
    let unmatched = after.resources.iter().filter(|(key, rule)| {
        let [old, new] = [before.resources.get(key), Some(*rule)].map(|rule| items(rule, "exempt"));
        new.difference(&old).any(|subject| subject == "user:signer")
    });
    none("--strict accepted an unknown exempt subject", unmatched)
}

impl Observed {
    fn hook(&self) -> Option<&Value> {
        self.resources
            .get(&("webhook".to_owned(), "hook".to_owned()))
    }

    /// Returns true unless the stored webhook has the action of `hook` already.
    fn hook_is_not(&self, hook: &Hook) -> bool {
        !items(self.hook(), "actions").contains(hook.action)
    }
}

/// Returns true if the only change is that one scan rule loses an allowance that has expired.
fn only_drops_expired_allowance(before: &Observed, after: &Observed) -> bool {
    let mut tidied = before.resources.clone();
    for (key, rule) in &mut tidied {
        if items(Some(rule), "allow") == BTreeSet::from([EXPIRED.to_owned()])
            && after.resources.get(key).is_some_and(|new| new != rule)
        {
            rule.as_object_mut().unwrap().remove("allow");
        }
    }
    tidied == after.resources && tidied != before.resources
}

/// Returns true if two repositories have different signatures of one image, so that a copy may have to leave one out.
fn has_rival_signatures(seen: &Observed) -> bool {
    let mut first = std::collections::BTreeMap::new();
    let mut tags = seen
        .tags
        .iter()
        .filter_map(|(image, digest)| Some((image.split_once(":sha256-")?.1, digest)));
    tags.any(|(tag, digest)| *first.entry(tag).or_insert(digest) != digest)
}

/// Returns true if the observed outcome shows that the step is an ordinary change that needs no warning.
fn is_ordinary(step: &Step, before: &Observed, after: &Observed) -> bool {
    let (was, is) = (&before.accounts, &after.accounts);
    let has_rule = |kind: &str| after.resources.keys().any(|key| key.0 == kind);
    let no_tag_is_refused = after.pulls.values().all(|is_served| *is_served);
    match step {
        Step::Enable(_) | Step::GrantToCi(..) => true,
        Step::Disable(robot) => *robot != "root" || !is.has_token_by_root,
        Step::Webhook(hook) => {
            let keeps_filter =
                hook.repositories.is_some() || items(before.hook(), "repositories").is_empty();
            hook.can_match() && keeps_filter && (is.sends_header || !was.sends_header)
        }
        Step::Apply(_, document) => {
            let kinds = serde_json::from_str::<serde_json::Map<String, Value>>(document).unwrap();
            kinds.len() == 1 && only_drops_expired_allowance(before, after)
        }
        Step::Deploy(image) => {
            // The old list may be all that keeps an administrator's retention rule from the images of the owner's set.
            let may_expose = has_rule("retention") && before.sets.len() == 2;
            after.pulls.contains_key(image) && !has_rule("signature") && !may_expose
        }
        Step::Release(..) => {
            no_tag_is_refused
                && before.with_room == after.with_room
                && !has_rule("scan")
                && !has_rival_signatures(before)
        }
        _ => false,
    }
}

/// Checks for needless warnings: an ordinary change must not stop a job that runs with `--strict`.
pub(crate) fn ordinary_changes_pass(
    step: &Step,
    plan: &Plan,
    before: &Observed,
    after: &Observed,
) -> Verdict {
    let warnings = plan.warnings.iter();
    none(
        "strict stopped an ordinary change",
        warnings.filter(|_| is_ordinary(step, before, after)),
    )
}
