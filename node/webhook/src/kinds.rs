//! The resource kinds that store webhooks and their delivery progress.

use access::Name;
use metadata::event::{self, Event, QUOTA_WARNING, TAG_UPDATE};
use metadata::feature_level::{RESOURCES_LEVEL, WEBHOOK_FORMATS_LEVEL};
use metadata::kinds::KINDS;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid, Kind};
use metadata::view::{MetadataView, ViewError};
use oci::glob_matches;
use proto::admin::{AddWebhookRequest, WebhookStatus};
use proto::resource::{Webhook, WebhookProgress};

use crate::endpoint;
use crate::envelope::Format;

const DEFAULT_ACTIONS: [&str; 2] = ["manifest.*", "tag.*"];
/// The default actions of a Slack webhook. People read these messages, so signatures and scan reports would be noise.
const DEFAULT_SLACK_ACTIONS: [&str; 2] = [TAG_UPDATE, QUOTA_WARNING];
/// The action names of all events that concern a repository, separated by spaces.
const CONTENT_ACTIONS: &str = "blob.push blob.mount blob.delete manifest.push manifest.delete manifest.restore manifest.collect \
    tag.set tag.delete tag.restore";
/// The prefixes of cluster-wide action names, such as `gc` in `gc.run`. The names of resource kinds are also valid
/// prefixes, but are not listed here.
const OBJECTS: &str =
    "backup certs cluster content gc leader member node placement rebalance replication scrub";
const DEFAULT_BACKLOG: u64 = 100_000;
const PATTERNS_MAX: usize = 64;

/// The resource kind for webhook definitions.
pub struct Webhooks;
/// The resource kind for a webhook's delivery progress, stored under the webhook's name.
pub struct Progress;

impl Kind for Webhooks {
    type Body = Webhook;
    const NAME: &'static str = "webhook";

    fn validate(name: &str, body: &Webhook) -> Result<(), Invalid> {
        Name::account(name)?;
        Format::parse(&body.format)?;
        let is_action = |text: &String| {
            (1..=128).contains(&text.len())
                && text
                    .chars()
                    .all(|c| c.is_ascii_lowercase() || "*.-".contains(c))
        };
        if let Some(action) = body.actions.iter().find(|action| !is_action(action)) {
            return Err(Invalid(format!(
                "invalid action {action:?}: use a pattern such as manifest.push or '*.delete'"
            )));
        }
        for pattern in &body.repositories {
            pattern.parse::<RepositoryPattern>()?;
        }
        if body.actions.len().max(body.repositories.len()) > PATTERNS_MAX {
            return Err(Invalid(format!(
                "too many patterns: a webhook has at most {PATTERNS_MAX} patterns for actions and \
                 {PATTERNS_MAX} for repositories"
            )));
        }
        endpoint::authorities(body).map(drop)
    }

    fn feature_level(body: &Webhook) -> u32 {
        // An older leader would skip the events that these actions select, and never deliver them.
        let has_new_action = body
            .actions
            .iter()
            .any(|action| [TAG_UPDATE, QUOTA_WARNING].contains(&action.as_str()));
        if has_new_action || body.format == Format::Slack.name() {
            WEBHOOK_FORMATS_LEVEL
        } else {
            RESOURCES_LEVEL
        }
    }

    fn team(body: &Webhook) -> &str {
        &body.team
    }

    fn redact(body: Webhook) -> Webhook {
        body
    }

    fn summary(body: &Webhook) -> String {
        format!("{} to {}", body.actions.join(","), body.url)
    }
}

impl Kind for Progress {
    type Body = WebhookProgress;
    const NAME: &'static str = "webhook-progress";
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: WebhookProgress) -> WebhookProgress {
        body
    }
}

/// Builds the webhook definition from the non-secret fields of a request, with defaults filled in.
pub fn definition(request: &AddWebhookRequest) -> Result<Webhook, Invalid> {
    let mut actions: Vec<String> = request
        .actions
        .iter()
        .map(|action| action.to_lowercase())
        .collect();
    let format = Format::parse(&request.format)?;
    if actions.is_empty() {
        let defaults = if format == Format::Slack {
            DEFAULT_SLACK_ACTIONS
        } else {
            DEFAULT_ACTIONS
        };
        actions = defaults.map(str::to_owned).into();
    }
    Ok(Webhook {
        url: endpoint::displayed(&request.url)?,
        format: format.name().to_owned(),
        actions,
        repositories: request.repositories.clone(),
        max_backlog: Some(request.max_backlog)
            .filter(|events| *events > 0)
            .unwrap_or(DEFAULT_BACKLOG),
        ca_pem: request.ca_pem.clone(),
        team: String::new(),
    })
}

/// Returns the first of the webhook's action patterns that cannot match any event that the webhook may receive.
pub fn unknown_action(webhook: &Webhook) -> Option<&str> {
    let any = |known: &str, pattern: &str| known.split(' ').any(|one| glob_matches(pattern, one));
    webhook.actions.iter().map(String::as_str).find(|pattern| {
        let object = pattern
            .split_once('.')
            .map(|(object, _)| object)
            .or(pattern.ends_with('*').then_some(*pattern));
        let is_of_cluster = object.is_some_and(|object| {
            let mut audited = KINDS.iter().filter(|kind| !kind.is_bookkeeping());
            any(OBJECTS, object) || audited.any(|kind| glob_matches(object, kind.name))
        });
        // The Docker notification format cannot represent a `quota.warning` event.
        let is_of_quota =
            glob_matches(pattern, QUOTA_WARNING) && webhook.format != Format::Docker.name();
        !(*pattern == TAG_UPDATE
            || is_of_quota
            || any(CONTENT_ACTIONS, pattern)
            || (webhook.repositories.is_empty() && is_of_cluster))
    })
}

pub(crate) fn wants(view: &dyn MetadataView, webhook: &Webhook, event: &Event) -> bool {
    // The target of a quota's warning is a pattern. It matches only if the webhook covers all of the quota's repositories.
    let names_repositories = event.action == QUOTA_WARNING || event::repository(event).is_some();
    let mut patterns = webhook.repositories.iter();
    let is_covered = webhook.repositories.is_empty()
        || (names_repositories && patterns.any(|pattern| glob_matches(pattern, &event.target)));
    is_covered
        && webhook
            .actions
            .iter()
            .any(|pattern| event::has_action(view, event, pattern))
}

/// Returns the number of events up to `last` that the webhook has not processed yet.
///
/// The `max_backlog` limit only applies while deliveries fail. Otherwise a burst of unrelated events could make a
/// healthy webhook lose events.
pub(crate) fn backlog(webhook: &Webhook, progress: &WebhookProgress, last: u64) -> u64 {
    let limit = if progress.failures > 0 {
        webhook.max_backlog
    } else {
        u64::MAX
    };
    last.saturating_sub(progress.cursor).min(limit)
}

/// Returns all webhooks with their delivery progress.
pub fn statuses(view: &dyn MetadataView) -> Result<Vec<WebhookStatus>, ViewError> {
    let last = event::chain(view)?.last;
    let all = resource::list::<Webhooks>(view, "", None, usize::MAX)?.into_iter();
    let status = |stored: resource::Stored<Webhook>| {
        let progress = resource::get::<Progress>(view, &stored.name)?
            .map(|stored| stored.body)
            .unwrap_or_default();
        let (backlog, webhook) = (backlog(&stored.body, &progress, last), stored.body);
        Ok(WebhookStatus {
            name: stored.name,
            url: webhook.url,
            team: webhook.team,
            format: webhook.format,
            actions: webhook.actions,
            repositories: webhook.repositories,
            backlog,
            max_backlog: webhook.max_backlog,
            delivered: progress.delivered,
            dropped: progress.dropped,
            failures: progress.failures,
            last_error: progress.last_error,
            last_success_unix_ms: progress.last_success_unix_ms,
        })
    };
    all.map(status).collect()
}
