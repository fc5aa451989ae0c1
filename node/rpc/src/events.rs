//! The gRPC adapter for the event feed and webhooks.

use std::time::Duration;

use admin::{Admin, EventFilter};
use proto::admin as wire;
use proto::admin::events_server::{Events, EventsServer};
use proto::servers;
use tonic::Request;

use super::caller::open;
use super::reply::{OPERATOR, Reply, changed, reply};

const PAGE: usize = 200;

pub(super) struct EventsService(Admin);

pub(super) fn service(admin: Admin) -> servers::Server<EventsServer<EventsService>> {
    servers::events(EventsService(admin))
}

#[tonic::async_trait]
impl Events for EventsService {
    async fn feed(&self, request: Request<wire::FeedRequest>) -> Reply<wire::EventFeed> {
        let wire::FeedRequest {
            since,
            wait_ms,
            action,
            target,
        } = request.into_inner();
        if let Some(since) = since {
            self.0
                .wait_for_event(since, Duration::from_millis(wait_ms))
                .await;
        }
        reply(
            self.0
                .feed(
                    OPERATOR,
                    &EventFilter {
                        action,
                        target,
                        ..EventFilter::default()
                    },
                    since,
                    PAGE,
                )
                .await,
        )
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
