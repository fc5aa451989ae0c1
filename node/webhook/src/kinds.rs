//! The resource kinds that store webhooks and their delivery progress.

use access::Name;
use metadata::event::{self, Event, QUOTA_WARNING, SCAN_REFUSAL, TAG_UPDATE};
use metadata::feature_level::WEBHOOK_FORMATS_LEVEL;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid, Kind};
use metadata::view::{MetadataView, ViewError};
use oci::glob_matches;
use proto::admin::{AddWebhookRequest, WebhookStatus};
use proto::resource::{Webhook, WebhookProgress};

use crate::endpoint;
use crate::envelope::Format;

const DEFAULT_ACTIONS: &[&str] = &["manifest.*", "tag.*"];
/// The default actions of a Slack webhook. People read these messages, so the defaults leave out noise such as pushes
/// of signatures and scan reports.
const DEFAULT_SLACK_ACTIONS: &[&str] = &[TAG_UPDATE, QUOTA_WARNING, SCAN_REFUSAL];
const DEFAULT_BACKLOG: u64 = 100_000;
const PATTERNS_MAX: usize = 64;

/// The resource kind for webhook definitions.
pub struct Webhooks;
/// The resource kind for a webhook's delivery progress, stored under the webhook's name.
pub struct Progress;

impl Kind for Webhooks {
    type Body = Webhook;
    const NAME: &'static str = "webhook";
    const MAX_BYTES: usize = trust::pem::RESOURCE_MAX_BYTES;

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
        // A leader that runs an older version would skip the events with these actions, and they would never be
        // delivered.
        let has_new_action = body
            .actions
            .iter()
            .any(|action| [TAG_UPDATE, QUOTA_WARNING, SCAN_REFUSAL].contains(&action.as_str()));
        if has_new_action || body.format == Format::Slack.name() {
            WEBHOOK_FORMATS_LEVEL
        } else {
            Self::FEATURE_LEVEL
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

fn default_actions(format: Format) -> &'static [&'static str] {
    if format == Format::Slack {
        DEFAULT_SLACK_ACTIONS
    } else {
        DEFAULT_ACTIONS
    }
}

/// Returns true if the webhook's actions are the default actions for its format.
pub fn has_default_actions(webhook: &Webhook) -> bool {
    Format::parse(&webhook.format).is_ok_and(|format| webhook.actions == default_actions(format))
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
        actions.extend(
            default_actions(format)
                .iter()
                .map(|action| (*action).to_owned()),
        );
    }
    Ok(Webhook {
        url: endpoint::displayed(&request.url)?,
        format: format.name().to_owned(),
        actions,
        repositories: request.repositories.clone(),
        max_backlog: Some(request.max_backlog)
            .filter(|events| *events > 0)
            .unwrap_or(DEFAULT_BACKLOG),
        ca_pem: trust::pem::only_certificates(request.ca_pem.as_bytes())
            .map_err(|error| Invalid(format!("invalid CA: {error}")))?,
        team: String::new(),
    })
}

pub(crate) fn wants(view: &dyn MetadataView, webhook: &Webhook, event: &Event) -> bool {
    // The target of a quota warning is the quota's repository pattern. The warning matches the webhook only if the
    // webhook covers all of the quota's repositories.
    let names_repositories = [QUOTA_WARNING, SCAN_REFUSAL].contains(&event.action.as_str())
        || event::repository(event).is_some();
    let mut patterns = webhook.repositories.iter();
    let is_covered = webhook.repositories.is_empty()
        || (names_repositories && patterns.any(|pattern| glob_matches(pattern, &event.target)));
    is_covered
        && webhook
            .actions
            .iter()
            .any(|pattern| event::has_action(view, event, pattern))
        && Format::parse(&webhook.format).is_ok_and(|format| format.can_express(event))
}

/// Returns the number of events that may wait. The `max_backlog` limit only applies while deliveries fail. Otherwise a
/// burst of events could make a healthy webhook lose some.
pub(crate) fn limit(webhook: &Webhook, progress: &WebhookProgress) -> u64 {
    if progress.failures > 0 {
        webhook.max_backlog
    } else {
        u64::MAX
    }
}

/// Returns the number of undelivered events that match the webhook's filters. It starts from the worker's stored count,
/// and reads a limited number of newer events.
fn backlog(
    view: &dyn MetadataView,
    webhook: &Webhook,
    progress: &WebhookProgress,
) -> Result<u64, ViewError> {
    let counted = progress.counted_through.max(progress.cursor);
    let newer = event::after(view, counted, usize::MAX, |event| {
        wants(view, webhook, event)
    })?;
    Ok((progress.waiting + newer.events.len() as u64).min(limit(webhook, progress)))
}

/// Returns true if the webhook's progress is still that of a backup. A restored cluster may be a drill, so it calls no
/// webhook until somebody writes the progress again.
pub fn is_paused(view: &dyn MetadataView, name: &str) -> Result<bool, ViewError> {
    let (progress, restored) = (
        resource::get::<Progress>(view, name)?,
        metadata::lineage::restored_at(view)?,
    );
    Ok(progress
        .zip(restored)
        .is_some_and(|(progress, index)| progress.revision <= index))
}

/// Returns all webhooks with their delivery progress.
pub fn statuses(view: &dyn MetadataView) -> Result<Vec<WebhookStatus>, ViewError> {
    let all = resource::list::<Webhooks>(view, "", None, usize::MAX)?.into_iter();
    let status = |stored: resource::Stored<Webhook>| {
        let progress = resource::get::<Progress>(view, &stored.name)?
            .map(|stored| stored.body)
            .unwrap_or_default();
        let (backlog, webhook) = (backlog(view, &stored.body, &progress)?, stored.body);
        Ok(WebhookStatus {
            is_paused: is_paused(view, &stored.name)?,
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
            deliveries: progress.deliveries,
        })
    };
    all.map(status).collect()
}
