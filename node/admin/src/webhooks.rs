//! Adding, removing and listing webhooks.

use access::Name;
use access::vault::Vault;
use metadata::event;
use metadata::resource::{self, ABSENT};
use prost::Message as _;
use proto::admin::{AddWebhookRequest, WebhookStatus};
use proto::resource::{WebhookProgress, WebhookSecret};
use webhook::{Progress, Webhooks};

use crate::change::Plan;
use crate::{Admin, AdminError, Change, Principal, Result};

const WEBHOOKS_MAX: usize = 64;

impl Admin {
    /// Sends events from now on. Returns the signing secret, unless a replaced webhook keeps its own.
    pub async fn add_webhook(
        &self,
        principal: &Principal,
        request: &AddWebhookRequest,
    ) -> Result<Option<String>> {
        principal.authorize()?;
        let name = Name::account(&request.name)?;
        let (name, vault) = (name.as_str(), self.access.vault());
        let (definition, secret_name) = (webhook::definition(request)?, webhook::secret_name(name));
        let mut secret = webhook::new_secret(&request.url, &request.headers)?;
        let mut shown = Some(webhook::signing_secret(&secret));
        self.change(principal, |view| {
            let mut plan = Plan::default();
            let existing = resource::get::<Webhooks>(view, name)?;
            let slot = vault.get(&secret_name)?;
            if existing.is_some() && !request.replace {
                return Err(AdminError::Exists(format!("the webhook {name}")));
            } else if existing.is_none()
                && resource::list::<Webhooks>(view, "", None, WEBHOOKS_MAX)?.len() == WEBHOOKS_MAX
            {
                return Err(AdminError::Precondition(format!(
                    "a cluster has at most {WEBHOOKS_MAX} webhooks"
                )));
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

    /// Removes a webhook, and with it the events that it has not been sent.
    pub async fn remove_webhook(&self, principal: &Principal, name: &str) -> Result<Change> {
        let name = Name::account(name)?;
        self.change(principal, |view| {
            let name = name.as_str();
            resource::get::<Webhooks>(view, name)?
                .ok_or_else(|| AdminError::NotFound(format!("the webhook {name}")))?;
            Ok(Plan {
                last: Some(resource::delete::<Webhooks>(name, None)),
                ..Plan::from(vec![
                    resource::delete::<Progress>(name, None),
                    Vault::delete_command(&webhook::secret_name(name)),
                ])
            })
        })
        .await
    }

    /// Every webhook with its progress.
    pub async fn webhooks(&self, principal: &Principal) -> Result<Vec<WebhookStatus>> {
        self.read(principal, |view| Ok(webhook::statuses(view)?))
            .await
    }
}
