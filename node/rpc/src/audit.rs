//! The gRPC adapter for the audit log.

use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, EventFilter};
use metadata::event::EventRetention;
use proto::admin as wire;
use proto::admin::audit_server::Audit;
use proto::servers::{self, Handlers};
use tonic::{Request, Response};

use super::caller::open;
use super::reply::{OPERATOR, Reply};
use super::status::of_admin;

/// The maximum time that a response waits for its audit event to be committed. If that takes longer, for example
/// without a quorum, recording continues in the background.
const RECORD_WAIT: Duration = Duration::from_secs(2);

/// Lets admin handlers write audit events for actions that do not go through the Raft log.
pub struct Auditor(pub Option<Admin>);

impl Auditor {
    /// Creates an auditor from the `Admin` extension that the server adds to every request.
    pub fn of<T>(request: &Request<T>) -> Auditor {
        Auditor(request.extensions().get().cloned())
    }

    /// Records an audit event with the operator as its principal.
    pub async fn record(&self, action: &str, target: impl ToString, detail: &str) {
        if let Some(admin) = &self.0 {
            let _ =
                tokio::time::timeout(RECORD_WAIT, admin.record(OPERATOR, action, target, detail))
                    .await;
        }
    }
}

pub(super) struct AuditService(Admin);

pub(super) fn service(admin: Admin) -> Handlers {
    servers::audit(Arc::new(AuditService(admin)))
}

#[tonic::async_trait]
impl Audit for AuditService {
    async fn list(
        &self,
        request: Request<wire::ListEventsRequest>,
    ) -> Reply<wire::ListEventsReply> {
        let (admin, who, wanted) = open(&self.0, request)?;
        let filter = EventFilter {
            principal: wanted.principal,
            action: wanted.action,
            target: wanted.target,
            since_unix_ms: wanted.since_unix_ms,
            until_unix_ms: wanted.until_unix_ms,
            ..EventFilter::default()
        };
        let before = Some(wanted.before).filter(|before| *before > 0);
        let page = admin
            .events(&who, &filter, before, wanted.limit as usize)
            .await
            .map_err(of_admin)?;
        Ok(Response::new(wire::ListEventsReply {
            events: page.events,
            next: page.next.unwrap_or(0),
            notes: page.notes,
        }))
    }

    async fn verify(
        &self,
        request: Request<wire::VerifyEventsRequest>,
    ) -> Reply<wire::VerifyEventsReply> {
        let (admin, who, wanted) = open(&self.0, request)?;
        let anchor = (wanted.anchor_sequence > 0)
            .then(|| (wanted.anchor_sequence, wanted.anchor_hash.into()));
        let verified = admin.verify_events(&who, anchor).await.map_err(of_admin)?;
        Ok(Response::new(wire::VerifyEventsReply {
            chain: Some(verified.chain),
            fault: verified
                .fault
                .map(|fault| fault.to_string())
                .unwrap_or_default(),
        }))
    }

    async fn retention(&self, request: Request<wire::RetentionRequest>) -> Reply<EventRetention> {
        let wanted = request.into_inner();
        let retention = self
            .0
            .event_retention(OPERATOR, wanted.max_events, wanted.max_age_ms);
        Ok(Response::new(retention.await.map_err(of_admin)?))
    }
}
