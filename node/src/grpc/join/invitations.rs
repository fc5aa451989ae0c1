//! Join tokens that any number of nodes can use. The cluster does not store them, so they can only be revoked by
//! rotating the cluster secret.

use std::time::Duration;

use metadata::command::{Command, RecordEvent};
use metadata::feature_level::FLOOR;
use metadata::log::{self, LogError, MetadataLog as _};
use metadata::query;
use metadata::response::Rejection;
use rpc::status;
use tonic::Status;
use trust::{ClusterSecret, Invitation};

use super::{ANSWER_TIME, Tokens, lifetime_ms, refused, secret_of};

/// The maximum number of member addresses in a join token. It keeps the token short enough to paste.
const ADDRESSES_MAX: usize = 3;

fn failed(error: LogError) -> Status {
    status::of_log(&error, error.to_string())
}

impl Tokens {
    async fn log_time_ms(&self) -> Result<u64, Status> {
        self.raft
            .barrier(runtime::now() + ANSWER_TIME)
            .await
            .map_err(failed)?;
        Ok(log::read(&*self.raft, query::time)
            .map_err(|error| status::of_view(&error))?
            .0
            .0)
    }

    pub(crate) async fn invite(&self, valid: Duration, settings: String) -> Result<String, Status> {
        let (valid_ms, now_ms) = (lifetime_ms(valid)?, self.log_time_ms().await?);
        self.raft
            .require_level(FLOOR, runtime::now() + ANSWER_TIME)
            .await
            .map_err(failed)?;
        let mut members = self.raft.status().members;
        members.sort_by_key(|member| (member.node != self.raft.node_id(), !member.is_voter));
        let invitation = Invitation {
            expires_at_ms: now_ms + valid_ms,
            expires_unix_ms: self.clock.unix_ms() + valid_ms,
            addresses: members
                .into_iter()
                .take(ADDRESSES_MAX)
                .map(|member| member.grpc_address)
                .collect(),
            settings,
        };
        invitation
            .sign(secret_of(&self.credentials.get())?)
            .map_err(|error| status::of_trust(&error))
    }

    /// Verifies a join token and records the caller's address in the audit log. The cluster secret may only be sent
    /// after this has succeeded.
    pub(super) async fn accept(
        &self,
        token: &str,
        secret: &ClusterSecret,
        address: String,
    ) -> Result<(), Status> {
        let invitation = Invitation::verify(token, secret)
            .map_err(|error| Status::permission_denied(error.to_string()))?;
        if self.clock.unix_ms() >= invitation.expires_unix_ms
            || self.log_time_ms().await? >= invitation.expires_at_ms
        {
            return Err(refused(&Rejection::TokenExpired));
        }
        let event = RecordEvent {
            action: "node.join".to_owned(),
            target: address,
            detail: String::new(),
            ..RecordEvent::default()
        };
        self.raft
            .propose(
                Command::RecordEvent(event),
                "",
                runtime::now() + ANSWER_TIME,
            )
            .await
            .map(drop)
            .map_err(failed)
    }
}
