//! Adding, testing, removing and listing webhooks.

use access::Name;
use access::vault::Vault;
use metadata::event;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, ABSENT};
use metadata::view::MetadataView;
use prost::Message as _;
use proto::admin::{AddWebhookRequest, WebhookStatus};
use proto::resource::{Webhook, WebhookProgress, WebhookSecret};
use webhook::{DeliveryError, Progress, TestDelivery, Webhooks};

use crate::change::Proposal;
use crate::teams::Authority;
use crate::{Admin, AdminError, Change, Principal, Result, comparison};

const WEBHOOKS_MAX: usize = 64;
/// The maximum number of webhooks of all teams together. Administrators' webhooks have a separate limit.
const TEAM_WEBHOOKS_MAX: usize = 256;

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
                let progress = WebhookProgress {
                    cursor: event::chain(view)?.last,
                    ..WebhookProgress::default()
                };
                plan.commands
                    .push(resource::put::<Progress>(name, progress, None)?);
            }
            let stored = slot
                .value
                .and_then(|value| WebhookSecret::decode(value.as_slice()).ok());
            if let Some(existing) = &existing {
                let lost = omitted(request, [&existing.body, &definition], stored.as_ref());
                plan.warnings
                    .extend(lost.map(|text| format!("the webhook {name} {text}")));
            }
            if let Some(stored) = stored.filter(|_| existing.is_some()) {
                (secret.key, shown) = (stored.key, None);
            }
            plan.commands.push(vault.put_command(
                &secret_name,
                &secret.encode_to_vec(),
                Some(slot.revision),
            )?);
            let revision = existing.map_or(ABSENT, |existing| existing.revision);
            plan.last = Some(resource::put::<Webhooks>(name, definition, Some(revision))?);
            Ok(plan)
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
            Ok(Proposal {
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
