//! The gRPC adapter for accounts and permissions.

use std::sync::Arc;
use std::time::Instant;

use access::kinds::{Disabled, Grants, Memberships, Robots, TokenUses, Tokens, Users};
use admin::Admin;
use admin::snapshot::TrustedKeys;
use consensus::RaftNode;
use metadata::ids::LogIndex;
use metadata::log::MetadataLog as _;
use metadata::resource::Kind;
use prost::Message as _;
use proto::admin as wire;
use proto::admin::access_server::{Access, AccessServer};
use tonic::{Request, Response, Status};

use super::peers::CONFIRM_TIMEOUT;
use super::reply::{OPERATOR, Reply, changed, reply};
use super::status::of_admin;

/// A page ends after this many bytes, well within a gRPC message.
const PAGE_BYTES: usize = 1 << 20;

pub(super) struct AccessService {
    admin: Admin,
    raft: Arc<RaftNode>,
}

pub(super) fn service(admin: Admin, raft: Arc<RaftNode>) -> AccessServer<AccessService> {
    AccessServer::new(AccessService { admin, raft })
}

impl AccessService {
    async fn page<K: Kind>(&self, after: &str) -> Reply<wire::ListAccessReply> {
        let after = Some(after).filter(|after| !after.is_empty());
        let listed = self
            .admin
            .list::<K>(OPERATOR, after)
            .await
            .map_err(of_admin)?;
        let mut reply = wire::ListAccessReply::default();
        let mut bytes = 0;
        for stored in listed {
            bytes += stored.name.len() + stored.body.encoded_len();
            reply.resources.push(wire::ListedResource {
                name: stored.name,
                revision: stored.revision.0,
                body: stored.body.encode_to_vec().into(),
            });
            if bytes > PAGE_BYTES {
                break;
            }
        }
        Ok(Response::new(reply))
    }
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn get_auth(&self, request: Request<wire::GetAuthRequest>) -> Reply<wire::AuthStatus> {
        let all = if request.get_ref().of_cluster {
            self.admin
                .cluster_sources(OPERATOR)
                .await
                .map_err(of_admin)?
        } else {
            admin::ClusterSources::default()
        };
        let cluster_sources = all.nodes.iter().map(|(source, nodes)| wire::SourceNodes {
            source: source.name().to_owned(),
            nodes: nodes.iter().map(|node| node.0).collect(),
        });
        let status = self.admin.auth_status(OPERATOR).await.map_err(of_admin)?;
        Ok(Response::new(wire::AuthStatus {
            enabled: status.is_enabled,
            sources: status.sources.into_iter().map(str::to_owned).collect(),
            cluster_sources: cluster_sources.collect(),
            unreachable_nodes: all.unreachable.iter().map(|node| node.0).collect(),
        }))
    }

    async fn set_auth(&self, request: Request<wire::SetAuthRequest>) -> Reply<wire::AccessChange> {
        changed(if request.get_ref().enabled {
            self.admin.enable_auth(OPERATOR).await
        } else {
            self.admin.disable_auth(OPERATOR).await
        })
    }

    async fn rotate_token_key(
        &self,
        request: Request<wire::RotateTokenKeyRequest>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.admin
                .rotate_token_key(OPERATOR, request.get_ref().revoke)
                .await,
        )
    }

    async fn can_i(&self, request: Request<wire::CanIRequest>) -> Reply<wire::CanIReply> {
        let asked = request.get_ref();
        let decision = self.admin.can_i(
            OPERATOR,
            &asked.subject,
            &asked.groups,
            &asked.action,
            &asked.repository,
        );
        let decision = decision.await.map_err(of_admin)?;
        Ok(Response::new(wire::CanIReply {
            allowed: decision.is_allowed,
            reason: decision.reason,
        }))
    }

    async fn put_user(&self, request: Request<wire::PutUserRequest>) -> Reply<wire::AccessChange> {
        let user = request.into_inner();
        changed(if user.exists {
            self.admin
                .set_password(OPERATOR, &user.name, user.password)
                .await
        } else {
            self.admin
                .add_user(OPERATOR, &user.name, user.password)
                .await
        })
    }

    async fn import_users(
        &self,
        request: Request<wire::ImportUsersRequest>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.admin
                .import_users(OPERATOR, &request.get_ref().htpasswd)
                .await,
        )
    }

    async fn add_robot(
        &self,
        request: Request<wire::AddRobotRequest>,
    ) -> Reply<wire::AccessChange> {
        let wanted = request.into_inner();
        changed(
            self.admin
                .add_robot(
                    OPERATOR,
                    &wanted.name,
                    wanted.robot.unwrap_or_default(),
                    wanted.replace,
                )
                .await,
        )
    }

    async fn remove_account(
        &self,
        request: Request<wire::RemoveAccountRequest>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.admin
                .remove_account(OPERATOR, &request.get_ref().subject)
                .await,
        )
    }

    async fn create_token(
        &self,
        request: Request<wire::CreateTokenRequest>,
    ) -> Reply<wire::CreateTokenReply> {
        reply(self.admin.issue_token(OPERATOR, request.into_inner()).await)
    }

    async fn revoke_token(
        &self,
        request: Request<wire::RevokeTokenRequest>,
    ) -> Reply<wire::AccessChange> {
        changed(
            self.admin
                .revoke_token(OPERATOR, &request.get_ref().id)
                .await,
        )
    }

    async fn add_members(&self, request: Request<wire::GroupRequest>) -> Reply<wire::AccessChange> {
        let wanted = request.get_ref();
        changed(
            self.admin
                .add_members(OPERATOR, &wanted.group, &wanted.members)
                .await,
        )
    }

    async fn remove_members(
        &self,
        request: Request<wire::GroupRequest>,
    ) -> Reply<wire::AccessChange> {
        let wanted = request.get_ref();
        changed(
            self.admin
                .remove_members(OPERATOR, &wanted.group, &wanted.members)
                .await,
        )
    }

    async fn add_grants(&self, request: Request<wire::GrantRequest>) -> Reply<wire::AccessChange> {
        let grant = request.get_ref();
        changed(
            self.admin
                .add_grants(OPERATOR, &grant.subject, &grant.role, &grant.repositories)
                .await,
        )
    }

    async fn remove_grants(
        &self,
        request: Request<wire::GrantRequest>,
    ) -> Reply<wire::AccessChange> {
        let grant = request.get_ref();
        changed(
            self.admin
                .remove_grants(OPERATOR, &grant.subject, &grant.role, &grant.repositories)
                .await,
        )
    }

    async fn list(
        &self,
        request: Request<wire::ListAccessRequest>,
    ) -> Reply<wire::ListAccessReply> {
        let wanted = request.get_ref();
        match wanted.kind.as_str() {
            Users::NAME => self.page::<Users>(&wanted.after).await,
            Robots::NAME => self.page::<Robots>(&wanted.after).await,
            Tokens::NAME => self.page::<Tokens>(&wanted.after).await,
            TokenUses::NAME => self.page::<TokenUses>(&wanted.after).await,
            Disabled::NAME => self.page::<Disabled>(&wanted.after).await,
            Memberships::NAME => self.page::<Memberships>(&wanted.after).await,
            TrustedKeys::NAME => self.page::<TrustedKeys>(&wanted.after).await,
            Grants::NAME => self.page::<Grants>(&wanted.after).await,
            other => Err(Status::invalid_argument(format!("unknown kind {other:?}"))),
        }
    }

    async fn await_revision(
        &self,
        request: Request<wire::AwaitRevisionRequest>,
    ) -> Reply<wire::AwaitRevisionReply> {
        let revision = LogIndex(request.get_ref().revision);
        let applied = self
            .raft
            .wait_applied(revision, Instant::now() + CONFIRM_TIMEOUT);
        applied.await.map_err(|error| of_admin(error.into()))?;
        Ok(Response::new(wire::AwaitRevisionReply {}))
    }
}
