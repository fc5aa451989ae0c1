//! The resource kinds that store webhooks and their delivery progress.

use access::Name;
use metadata::event::{self, Event};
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
    if actions.is_empty() {
        actions = DEFAULT_ACTIONS.map(str::to_owned).into();
    }
    Ok(Webhook {
        url: endpoint::displayed(&request.url)?,
        format: Format::parse(&request.format)?.name().to_owned(),
        actions,
        repositories: request.repositories.clone(),
        max_backlog: Some(request.max_backlog)
            .filter(|events| *events > 0)
            .unwrap_or(DEFAULT_BACKLOG),
        ca_pem: request.ca_pem.clone(),
        team: String::new(),
    })
}

/// Returns the name under which a webhook's secret is stored in the vault.
pub fn secret_name(name: &str) -> String {
    format!("webhook/{name}")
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
        !(any(CONTENT_ACTIONS, pattern) || (webhook.repositories.is_empty() && is_of_cluster))
    })
}

pub(crate) fn wants(webhook: &Webhook, event: &Event) -> bool {
    let any = |patterns: &[String], text: &str| {
        patterns.iter().any(|pattern| glob_matches(pattern, text))
    };
    any(&webhook.actions, &event.action)
        && (webhook.repositories.is_empty()
            || event::repository(event)
                .is_some_and(|name| any(&webhook.repositories, name.as_str())))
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
