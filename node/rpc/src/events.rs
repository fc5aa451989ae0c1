//! The gRPC adapter for the event feed and webhooks.

use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, EventFilter, Principal};
use proto::admin as wire;
use proto::admin::events_server::Events;
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{OPERATOR, Reply, changed, reply};

const PAGE: usize = 200;

pub(super) struct EventsService(Admin);

pub(super) fn service(admin: Admin) -> Handlers {
    servers::events(Arc::new(EventsService(admin)))
}

#[tonic::async_trait]
impl Events for EventsService {
    async fn feed(&self, request: Request<wire::FeedRequest>) -> Reply<wire::EventFeed> {
        let (admin, who, wanted) = open(&self.0, request)?;
        // A login never waits, because its rights could be revoked in the meantime. `clusterctl` polls instead.
        if let (Principal::Operator, Some(since)) = (&who, wanted.since) {
            let wait = Duration::from_millis(wanted.wait_ms);
            admin.wait_for_event(since, wait).await;
        }
        let filter = EventFilter {
            action: wanted.action,
            target: wanted.target,
            ..EventFilter::default()
        };
        reply(admin.feed(&who, &filter, wanted.since, PAGE).await)
    }

    async fn add_webhook(
        &self,
        request: Request<wire::AddWebhookRequest>,
    ) -> Reply<wire::AddWebhookReply> {
        let (admin, who, wanted) = open(&self.0, request)?;
        let added = admin.add_webhook(&who, &wanted).await;
        reply(added.map(|secret| wire::AddWebhookReply {
            secret: secret.unwrap_or_default(),
        }))
    }

    async fn remove_webhook(
        &self,
        request: Request<wire::RemoveWebhookRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.0, request)?;
        changed(admin.remove_webhook(&who, &wanted.name).await)
    }

    async fn resume(&self, request: Request<wire::ResumeRequest>) -> Reply<wire::AccessChange> {
        changed(self.0.resume(OPERATOR, request.into_inner()).await)
    }

    async fn test_webhook(
        &self,
        request: Request<wire::TestWebhookRequest>,
    ) -> Reply<wire::TestWebhookReply> {
        let (admin, who, wanted) = open(&self.0, request)?;
        let sent = admin.test_webhook(&who, &wanted.name).await;
        reply(sent.map(|()| wire::TestWebhookReply {}))
    }

    async fn list_webhooks(
        &self,
        request: Request<wire::ListWebhooksRequest>,
    ) -> Reply<wire::ListWebhooksReply> {
        let (admin, who, _) = open(&self.0, request)?;
        reply(
            admin
                .webhooks(&who)
                .await
                .map(|webhooks| wire::ListWebhooksReply { webhooks }),
        )
    }
}
