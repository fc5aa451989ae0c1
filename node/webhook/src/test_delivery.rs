//! Sends one test message to a webhook, outside its queue of events.

use access::vault::Vault;
use metadata::event::Event;
use metadata::query;
use metadata::resource::Stored;
use metadata::view::MetadataView;
use proto::resource::Webhook;

use crate::endpoint::{DeliveryError, Endpoint};
use crate::envelope::{Format, Message, Source};
use crate::hosts::AllowedHosts;
use crate::slack::TEST_ACTION;

/// A test message that is ready to be sent.
pub struct TestDelivery {
    endpoint: Endpoint,
    message: Message,
    now_ms: u64,
}

impl TestDelivery {
    /// Builds the message with which `principal` tests a webhook. Fails if a real delivery would not be attempted, for
    /// example because the host is no longer allowed.
    pub fn prepare(
        view: &dyn MetadataView,
        vault: &Vault,
        webhook: &Stored<Webhook>,
        principal: &str,
        now_ms: u64,
    ) -> Result<TestDelivery, DeliveryError> {
        if !AllowedHosts::allow_delivery(view, &webhook.body)? {
            return Err(DeliveryError::HostNotAllowed);
        }
        let event = Event {
            unix_ms: now_ms,
            principal: principal.to_owned(),
            action: TEST_ACTION.to_owned(),
            target: webhook.name.clone(),
            ..Event::default()
        };
        let cluster_id = query::cluster(view)?
            .map(|cluster| cluster.cluster_id)
            .unwrap_or_default();
        let source = Source {
            cluster_id: &cluster_id,
            origin: "",
        };
        // Each test has its own ID, because receivers drop a message whose ID they have seen.
        let id = format!("{cluster_id}-test-{now_ms}");
        let format = Format::parse(&webhook.body.format)?;
        Ok(TestDelivery {
            endpoint: Endpoint::of(webhook, vault)?,
            message: format.message_with_id(view, &source, &event, id)?,
            now_ms,
        })
    }

    /// Sends the message once. An error names the response's status, but never shows its body.
    pub async fn send(self) -> Result<(), DeliveryError> {
        self.endpoint
            .post(&self.message, self.now_ms)
            .await
            .map(drop)
    }
}
