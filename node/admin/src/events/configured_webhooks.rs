//! Makes the webhooks of `notifications.endpoints` match that setting.

use metadata::resource::{self, Stored};
use prost::Message as _;
use proto::admin::AddWebhookRequest;
use proto::resource::{Webhook, WebhookSecret};
use webhook::Webhooks;

use crate::{Admin, Principal, Result};

/// The name prefix that distinguishes webhooks defined in the configuration from webhooks added through the API.
pub const WEBHOOK_PREFIX: &str = "config-";

impl Admin {
    /// Adds and replaces the webhooks that `wanted` returns, and removes the others. While a holder has not reported its
    /// configuration, a node that wants none removes none, because that holder may have configured them.
    #[crate::boxed]
    pub async fn set_configured_webhooks(
        &self,
        wanted: &(dyn Fn() -> Vec<AddWebhookRequest> + Send + Sync),
    ) -> Result<()> {
        let existing = self.read_unchecked(|view| {
            Ok(resource::list::<Webhooks>(
                view,
                WEBHOOK_PREFIX,
                None,
                usize::MAX,
            )?)
        });
        let existing = existing.await?;
        self.refresh_settings();
        let (settings, wanted) = (self.settings()?, wanted());
        if !settings.follows("notifications") {
            return Ok(());
        }
        let removes = *settings.all_reported().get() || !wanted.is_empty();
        for request in &wanted {
            let stored = existing.iter().find(|one| one.name == request.name);
            if !stored.map_or(Ok(false), |stored| self.is_as_requested(stored, request))? {
                self.add_webhook(&Principal::Operator, request).await?;
            }
        }
        for stale in existing.iter().filter(|_| removes) {
            if wanted.iter().all(|request| request.name != stale.name) {
                self.remove_webhook(&Principal::Operator, &stale.name)
                    .await?;
            }
        }
        Ok(())
    }

    fn is_as_requested(
        &self,
        stored: &Stored<Webhook>,
        request: &AddWebhookRequest,
    ) -> Result<bool> {
        let secret = self
            .access
            .vault()
            .get(&webhook::secret_name(&stored.name))?;
        let secret = WebhookSecret::decode(&*secret.value.unwrap_or_default()).unwrap_or_default();
        let wanted = webhook::new_secret(&request.url, &request.headers)?;
        Ok(stored.body == webhook::definition(request)?
            && (secret.url, secret.headers) == (wanted.url, wanted.headers))
    }
}
