//! The gRPC adapter for nodes that enroll, and for the CA that their clients trust.

use std::time::{Duration, Instant};

use autopilot::Admission;
use consensus::Member;
use metadata::entry::OPERATOR;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use proto::admin as wire;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::enrollment_server::{Enrollment, EnrollmentServer};
use rpc::{
    Auditor, Reply,
    status::{of_autopilot, of_log},
};
use tonic::{Request, Response, Status};

use super::AdminParts;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct EnrollmentService(AdminParts);

pub(super) fn service(parts: AdminParts) -> EnrollmentServer<EnrollmentService> {
    EnrollmentServer::new(EnrollmentService(parts))
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn invite(&self, request: Request<wire::InviteRequest>) -> Reply<wire::InviteReply> {
        let token = self
            .0
            .tokens
            .invite(
                Duration::from_millis(request.get_ref().valid_ms),
                self.0.shared_settings.clone(),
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

    async fn authority(
        &self,
        request: Request<wire::AuthorityRequest>,
    ) -> Reply<wire::AuthorityReply> {
        self.0
            .raft
            .barrier(Instant::now() + TIMEOUT)
            .await
            .map_err(|error| of_log(&error, error.to_string()))?;
        let authority = tls::Authority(self.0.checks.access.vault().clone());
        let failed = |error: tls::TlsError| Status::failed_precondition(error.to_string());
        let certificate_pem = match authority.certificate().map_err(failed)? {
            None => {
                return Err(Status::not_found(
                    "the cluster has no CA for clients; tls.hosts creates one",
                ));
            }
            Some(_) if request.get_ref().rotate => {
                authority.create(OPERATOR).await.map_err(failed)?
            }
            Some(current) => current,
        };
        Ok(Response::new(wire::AuthorityReply { certificate_pem }))
    }
}
