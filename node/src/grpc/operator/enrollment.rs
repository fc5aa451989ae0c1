//! The gRPC service that enrolls new nodes. It also returns and rotates the CA that registry clients trust.

use std::sync::Arc;
use std::time::Duration;

use autopilot::Admission;
use consensus::Member;
use metadata::entry::OPERATOR;
use metadata::feature_level;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use proto::admin as wire;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::enrollment_server::Enrollment;
use proto::servers::{self, Handlers};
use rpc::{
    Auditor, Reply,
    status::{of_autopilot, of_log, of_view},
};
use tonic::{Request, Response, Status};

use super::AdminParts;

const TIMEOUT: Duration = Duration::from_secs(10);
const OVERLAP_MAX_MS: u64 = 366 * 86_400_000;

pub(super) struct EnrollmentService(AdminParts);

pub(super) fn service(parts: AdminParts) -> Handlers {
    servers::enrollment(Arc::new(EnrollmentService(parts)))
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn invite(&self, request: Request<wire::InviteRequest>) -> Reply<wire::InviteReply> {
        let inherits = metadata::log::read(&*self.0.raft, |view| {
            feature_level::is_active(view, feature_level::SETTINGS_LEVEL)
        });
        let token = self
            .0
            .tokens
            .invite(
                Duration::from_millis(request.get_ref().valid_ms),
                crate::config::shared::encode(&self.0.own_settings, inherits.unwrap_or(false)),
            )
            .await?;
        Auditor::of(&request)
            .record("member.token", "", "for any number of nodes")
            .await;
        Ok(Response::new(wire::InviteReply { token }))
    }

    async fn assign_id(
        &self,
        request: Request<wire::AssignIdRequest>,
    ) -> Reply<wire::AssignIdReply> {
        let wanted = request.get_ref();
        let assigned = self
            .0
            .autopilot
            .assign_id(&wanted.grpc_address, wanted.preferred.map(NodeId));
        Ok(Response::new(wire::AssignIdReply {
            node_id: assigned.await.map_err(of_autopilot)?.map(|node| node.0),
        }))
    }

    async fn admit(&self, request: Request<wire::AdmitRequest>) -> Reply<wire::AdmitReply> {
        if let Some((leader, request)) = self.0.forward(&request).await? {
            return EnrollmentClient::new(leader).admit(request).await;
        }
        let wire::AdmitRequest {
            node_id,
            grpc_address,
            cluster_id,
        } = request.into_inner();
        let admitted = self.0.autopilot.admit(
            Member {
                node: NodeId(node_id),
                grpc_address,
            },
            &cluster_id,
        );
        Ok(Response::new(wire::AdmitReply {
            start_over: admitted.await.map_err(of_autopilot)? == Admission::StartOver,
        }))
    }

    async fn identify(&self, _: Request<wire::IdentifyRequest>) -> Reply<wire::Identity> {
        let (raft, status) = (&self.0.raft, self.0.raft.status());
        let members = status.members.into_iter().map(|member| wire::NodeAddress {
            id: member.node.0,
            grpc_address: member.grpc_address,
        });
        Ok(Response::new(wire::Identity {
            node_id: status.node.0,
            lineage: log::read(&**raft, metadata::lineage::of).map_err(|error| of_view(&error))?,
            is_voter: raft.is_voter(status.node),
            has_quorum: status.has_quorum,
            members: members.collect(),
        }))
    }

    async fn get_authority(
        &self,
        _: Request<wire::GetAuthorityRequest>,
    ) -> Reply<wire::AuthorityReply> {
        self.authority(Request::new(wire::AuthorityRequest::default()))
            .await
    }

    async fn authority(
        &self,
        request: Request<wire::AuthorityRequest>,
    ) -> Reply<wire::AuthorityReply> {
        self.0
            .raft
            .barrier(runtime::now() + TIMEOUT)
            .await
            .map_err(|error| of_log(&error, error.to_string()))?;
        let authority = tls::Authority(self.0.checks.access.vault().clone());
        let (wanted, now_ms) = (request.get_ref(), self.0.checks.access.clock().unix_ms());
        let (current, is_lost) = (
            authority.certificate().map_err(failed)?,
            authority.is_lost().map_err(failed)?,
        );
        let certificate_pem = match current {
            None if !is_lost => {
                return Err(Status::not_found(
                    "the cluster has no CA for clients; set tls.hosts in the nodes' configuration \
                     to create one",
                ));
            }
            _ if wanted.rotate => {
                let has_overlap = wanted.overlap_ms > 0 && !is_lost;
                if has_overlap {
                    self.check_overlap(&authority, wanted.overlap_ms, now_ms)?;
                }
                let until = has_overlap.then(|| now_ms + wanted.overlap_ms);
                authority.rotate(until, OPERATOR).await.map_err(failed)?
            }
            None => {
                return Err(Status::failed_precondition(
                    crate::health::checks::LOST_AUTHORITY,
                ));
            }
            Some(current) => current,
        };
        Ok(Response::new(wire::AuthorityReply {
            certificate_pem,
            overlap_end_unix_ms: authority.overlap_end_ms(now_ms).map_err(failed)?,
        }))
    }
}

fn failed(error: tls::TlsError) -> Status {
    Status::failed_precondition(error.to_string())
}

impl EnrollmentService {
    fn check_overlap(
        &self,
        authority: &tls::Authority,
        overlap_ms: u64,
        now_ms: u64,
    ) -> Result<(), Status> {
        if overlap_ms > OVERLAP_MAX_MS {
            Err(Status::invalid_argument("--overlap must be at most a year"))
        } else if authority.overlap_end_ms(now_ms).map_err(failed)?.is_some() {
            Err(Status::failed_precondition(
                "the previous CA rotation is still in its overlap period, in which both CAs are valid; --overlap 0 \
                 replaces the CA at once",
            ))
        } else {
            Ok(())
        }
    }
}
