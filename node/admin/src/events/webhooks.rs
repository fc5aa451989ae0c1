//! Adding, testing, removing and listing webhooks.

use access::Name;
use access::vault::Vault;
use metadata::command::Command;
use metadata::event;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, ABSENT};
use metadata::view::MetadataView;
use prost::Message as _;
use proto::admin::{AddWebhookRequest, WebhookStatus};
use proto::resource::{Webhook, WebhookProgress, WebhookSecret};
use webhook::{DeliveryError, Progress, TestDelivery, Webhooks};

use crate::change::Proposal;
use crate::plan::harms;
use crate::teams::Authority;
use crate::{Admin, AdminError, Change, Principal, Result, comparison};

const WEBHOOKS_MAX: usize = 64;
/// The maximum number of webhooks of all teams together. Administrators' webhooks have a separate limit.
const TEAM_WEBHOOKS_MAX: usize = 256;

/// Returns the command that resumes a webhook, if a restore has paused it.
pub(crate) fn resumption(view: &dyn MetadataView, name: &str) -> Result<Option<Command>> {
    match resource::get::<Progress>(view, name)? {
        Some(stored) if webhook::is_paused(view, name)? => Ok(Some(resource::put::<Progress>(
            name,
            stored.body,
            Some(stored.revision),
        )?)),
        _ => Ok(None),
    }
}

/// Returns the command that makes a new webhook begin with the next event.
fn first_progress(view: &dyn MetadataView, name: &str) -> Result<Command> {
    let progress = WebhookProgress {
        cursor: event::chain(view)?.last,
        ..WebhookProgress::default()
    };
    Ok(resource::put::<Progress>(name, progress, None)?)
}

fn check_room(view: &dyn MetadataView, authority: &Authority) -> Result<()> {
    let (most, whose) = if authority.is_admin() {
        (WEBHOOKS_MAX, "")
    } else {
        (TEAM_WEBHOOKS_MAX, " of teams")
    };
    let held = resource::select::<Webhooks, _>(view, None, most, |one| {
        (one.body.team.is_empty() == authority.is_admin()).then_some(())
    })?;
    if held.len() == most {
        return Err(AdminError::Precondition(format!(
            "cannot add another webhook: a cluster can have at most {most} webhooks{whose}"
        )));
    }
    authority.check_room::<Webhooks>(view, 1)
}

/// Returns a warning phrase if the webhook is replaced and the request omits settings that the old webhook had. The
/// phrase includes the names of omitted headers, but never their values.
fn omitted(
    request: &AddWebhookRequest,
    [before, after]: [&Webhook; 2],
    secret: Option<&WebhookSecret>,
) -> Option<String> {
    let name_of = |line: &String| line.split(':').next().unwrap_or_default().trim().to_owned();
    let is_repeated = |name: &String| {
        request
            .headers
            .iter()
            .any(|line| name_of(line).eq_ignore_ascii_case(name))
    };
    let headers = secret
        .iter()
        .flat_map(|secret| &secret.headers)
        .map(name_of);
    let headers = Vec::from_iter(
        headers
            .filter(|name| !is_repeated(name))
            .map(|name| format!("header {name}")),
    );
    let settings = [
        ("CA", after.ca_pem.is_empty() && !before.ca_pem.is_empty()),
        (
            "actions",
            request.actions.is_empty()
                && before.actions != after.actions
                && !webhook::has_default_actions(before),
        ),
        (
            "format",
            request.format.is_empty() && before.format != after.format,
        ),
        (
            "backlog limit",
            request.max_backlog == 0 && before.max_backlog != after.max_backlog,
        ),
    ];
    let settings = settings
        .into_iter()
        .filter_map(|(name, is_lost)| is_lost.then_some(name));
    comparison::loses(&Vec::from_iter(
        headers.iter().map(String::as_str).chain(settings),
    ))
}

impl Admin {
    /// Completes a command's request with the options of the webhook that it replaces. Fails if a header would be kept
    /// for another host.
    async fn with_kept_options(
        &self,
        authority: &Authority,
        name: &str,
        request: &AddWebhookRequest,
    ) -> Result<AddWebhookRequest> {
        let (review, mut new) = (&self.review, request.clone());
        let stored = self.read_unchecked(|view| Ok(resource::get::<Webhooks>(view, name)?));
        let stored = stored
            .await?
            .filter(|stored| request.replace && authority.manages::<Webhooks>(stored));
        let Some(old) = stored.map(|stored| stored.body) else {
            return Ok(new);
        };
        review.keep("format", &mut new.format, &old.format);
        review.keep("repositories", &mut new.repositories, &old.repositories);
        review.keep("ca_file", &mut new.ca_pem, &old.ca_pem);
        review.keep("max_backlog", &mut new.max_backlog, &old.max_backlog);
        // The default actions follow the format.
        if !webhook::has_default_actions(&old) {
            review.keep("actions", &mut new.actions, &old.actions);
        }
        if review.keeps("headers") && review.keeps("header_file") {
            let secret = self
                .access
                .vault()
                .get(&webhook::secret_name(name))?
                .value
                .unwrap_or_default();
            new.headers = WebhookSecret::decode(secret.as_slice())
                .unwrap_or_default()
                .headers;
            let origin = |url: &str| Vec::from_iter(url.split('/').take(3)).join("/");
            if !new.headers.is_empty()
                && origin(&old.url) != origin(&webhook::definition(&new)?.url)
            {
                return Err(AdminError::Precondition(format!(
                    "the stored headers are for {}, and are not sent to another host; pass the headers again, or remove them with --unset header",
                    origin(&old.url)
                )));
            }
        }
        Ok(new)
    }

    /// Adds a webhook that receives the events from now on, and returns its signing secret. Returns `None` if an
    /// existing webhook is replaced and keeps its secret.
    #[crate::boxed]
    pub async fn add_webhook(
        &self,
        principal: &Principal,
        request: &AddWebhookRequest,
    ) -> Result<Option<String>> {
        let authority = principal.authority()?;
        let name = Name::account(&request.name)?;
        let (name, vault) = (name.as_str(), self.access.vault());
        let request = &self.with_kept_options(&authority, name, request).await?;
        let (mut definition, secret_name) =
            (webhook::definition(request)?, webhook::secret_name(name));
        let mut secret = webhook::new_secret(&request.url, &request.headers)?;
        let mut shown = Some(webhook::signing_secret(&secret));
        self.change_unchecked(principal, |view| {
            let requested = definition.clone();
            authority.admit::<Webhooks>(view, name, &mut definition)?;
            let mut plan = Proposal {
                hidden: request.url.clone(),
                ..Proposal::default()
            };
            let existing = resource::get::<Webhooks>(view, name)?;
            // A team's webhook stays restricted to that team's events, even if an administrator replaces it.
            if let Some(team) = existing
                .as_ref()
                .and_then(|one| RepositoryPattern::parse(&one.body.team))
                .filter(|_| request.replace)
            {
                definition = requested;
                Authority::Owner {
                    name: "the webhook's team".to_owned(),
                    patterns: vec![team],
                }
                .admit::<Webhooks>(view, name, &mut definition)?;
            }
            let slot = vault.get(&secret_name)?;
            if existing.is_some() && !request.replace {
                return Err(AdminError::Exists(format!("the webhook {name}")));
            } else if existing.is_none() {
                check_room(view, &authority)?;
            }

            if existing.is_none() || resource::get::<Progress>(view, name)?.is_none() {
                plan.commands.push(first_progress(view, name)?);
            }
            let stored = slot
                .value
                .and_then(|value| WebhookSecret::decode(value.as_slice()).ok());
            if let Some(existing) = existing.as_ref().filter(|_| !self.review.is_command()) {
                let lost = omitted(request, [&existing.body, &definition], stored.as_ref());
                plan.warnings
                    .extend(harms(lost.map(|text| format!("the webhook {name} {text}"))));
            }
            if let Some(stored) = stored.filter(|_| existing.is_some()) {
                // A restored cluster must not call the old receiver until somebody resumes the webhooks.
                plan.commands
                    .extend(resumption(view, name)?.filter(|_| stored.url != secret.url));
                (secret.key, shown) = (stored.key, None);
            }
            let put = vault.put_command(&secret_name, &secret.encode_to_vec(), Some(slot.revision));
            plan.commands.push(put?);
            let revision = existing.map_or(ABSENT, |existing| existing.revision);
            plan.last = Some(resource::put::<Webhooks>(name, definition, Some(revision))?);
            Ok(plan.replacing())
        })
        .await?;
        Ok(shown)
    }

    /// Removes a webhook. Events that are still pending for it are not delivered.
    #[crate::boxed]
    pub async fn remove_webhook(&self, principal: &Principal, name: &str) -> Result<Change> {
        let (name, authority) = (Name::account(name)?, principal.authority()?);
        self.change_unchecked(principal, |view| {
            let name = name.as_str();
            let stored =
                authority.managed::<Webhooks>(view, name, format!("the webhook {name}"))?;
            let returns = name.starts_with(crate::WEBHOOK_PREFIX).then(|| {
                format!(
                    "the webhook {name} returns while the setting `notifications` names it; remove it from the nodes' \
                     configuration, and run `clusterctl config unset notifications`"
                )
            });
            Ok(Proposal {
                warnings: crate::plan::hints(returns),
                last: Some(resource::delete_stored::<Webhooks>(&stored)),
                ..Proposal::from(vec![
                    resource::delete::<Progress>(name, None),
                    Vault::delete_command(&webhook::secret_name(name)),
                ])
            })
        })
        .await
    }

    /// Sends one test message to a webhook from this node, and fails unless the endpoint accepts it.
    #[crate::boxed]
    pub async fn test_webhook(&self, principal: &Principal, name: &str) -> Result<()> {
        let (name, authority) = (Name::account(name)?, principal.authority()?);
        let _turn = authority.long_call()?;
        let failed = |error: DeliveryError| {
            AdminError::Precondition(format!("the test delivery to {name} failed: {error}"))
        };
        let delivery = self.read_unchecked(|view| {
            let stored = authority.managed::<Webhooks>(
                view,
                name.as_str(),
                format!("the webhook {name}"),
            )?;
            TestDelivery::prepare(
                view,
                self.access.vault(),
                &stored,
                principal.name(),
                self.now_ms(),
            )
            .map_err(failed)
        });
        let delivery = delivery.await?;
        if !authority.is_admin() {
            self.access.count_owner_changes(principal.name(), 1)?;
        }
        delivery.send().await.map_err(failed)
    }

    /// Returns the webhooks that the principal manages, with their delivery progress.
    #[crate::boxed]
    pub async fn webhooks(&self, principal: &Principal) -> Result<Vec<WebhookStatus>> {
        let authority = principal.visibility()?;
        let mut all = self
            .read_unchecked(|view| Ok(webhook::statuses(view)?))
            .await?;
        all.retain(|one| authority.owns(&one.team));
        Ok(all)
    }
}
