//! The gRPC adapter for accounts and permissions.

use std::sync::Arc;

use admin::Admin;
use consensus::RaftNode;
use metadata::ids::LogIndex;
use metadata::log::{self, MetadataLog as _};
use metadata::query;
use proto::admin as wire;
use proto::admin::access_server::Access;
use proto::servers::{self, Handlers};
use tonic::{Request, Response};

use super::caller::open;
use super::peers::CONFIRM_TIMEOUT;
use super::reply::{OPERATOR, Reply, changed, reply};
use super::status::{of_admin, of_view};

pub(super) struct AccessService {
    admin: Admin,
    raft: Arc<RaftNode>,
}

pub(super) fn service(admin: Admin, raft: Arc<RaftNode>) -> Handlers {
    servers::access(Arc::new(AccessService { admin, raft }))
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn get_auth(&self, request: Request<wire::GetAuthRequest>) -> Reply<wire::AuthStatus> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        let all = if wanted.of_cluster {
            admin.cluster_sources(&who).await.map_err(of_admin)?
        } else {
            admin::ClusterSources::default()
        };
        let cluster_sources = all.nodes.iter().map(|(source, nodes)| wire::SourceNodes {
            source: source.name().to_owned(),
            nodes: nodes.iter().map(|node| node.0).collect(),
        });
        let status = admin.auth_status(&who).await.map_err(of_admin)?;
        Ok(Response::new(wire::AuthStatus {
            enabled: status.is_enabled,
            sources: status.sources.into_iter().map(str::to_owned).collect(),
            cluster_sources: cluster_sources.collect(),
            unreachable_nodes: all.unreachable.iter().map(|node| node.0).collect(),
        }))
    }

    async fn list_repository_access(
        &self,
        request: Request<wire::RepositoryAccessRequest>,
    ) -> Reply<wire::RepositoryAccess> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        reply(admin.repository_access(&who, &wanted.repositories).await)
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
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(admin.rotate_token_key(&who, wanted.revoke).await)
    }

    async fn can_i(&self, request: Request<wire::CanIRequest>) -> Reply<wire::CanIReply> {
        let (admin, who, asked) = open(&self.admin, request)?;
        let decision = admin.can_i(
            &who,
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
        let (admin, who, user) = open(&self.admin, request)?;
        changed(if user.exists {
            admin.set_password(&who, &user.name, user.password).await
        } else {
            admin.add_user(&who, &user.name, user.password).await
        })
    }

    async fn import_users(
        &self,
        request: Request<wire::ImportUsersRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(admin.import_users(&who, &wanted.htpasswd).await)
    }

    async fn bind_user(
        &self,
        request: Request<wire::BindUserRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(admin.bind_user(&who, &wanted.name, wanted.subject).await)
    }

    async fn add_robot(
        &self,
        request: Request<wire::AddRobotRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(
            admin
                .add_robot(
                    &who,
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
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(admin.remove_account(&who, &wanted.subject).await)
    }

    async fn create_token(
        &self,
        request: Request<wire::CreateTokenRequest>,
    ) -> Reply<wire::CreateTokenReply> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        reply(admin.issue_token(&who, wanted).await)
    }

    async fn revoke_token(
        &self,
        request: Request<wire::RevokeTokenRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(admin.revoke_token(&who, &wanted.id).await)
    }

    async fn add_members(&self, request: Request<wire::GroupRequest>) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(
            admin
                .add_members(&who, &wanted.group, &wanted.members)
                .await,
        )
    }

    async fn remove_members(
        &self,
        request: Request<wire::GroupRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        changed(
            admin
                .remove_members(&who, &wanted.group, &wanted.members)
                .await,
        )
    }

    async fn add_grants(&self, request: Request<wire::GrantRequest>) -> Reply<wire::AccessChange> {
        let (admin, who, grant) = open(&self.admin, request)?;
        changed(
            admin
                .add_grants(&who, &grant.subject, &grant.role, &grant.repositories)
                .await,
        )
    }

    async fn remove_grants(
        &self,
        request: Request<wire::GrantRequest>,
    ) -> Reply<wire::AccessChange> {
        let (admin, who, grant) = open(&self.admin, request)?;
        changed(
            admin
                .remove_grants(&who, &grant.subject, &grant.role, &grant.repositories)
                .await,
        )
    }

    async fn list(
        &self,
        request: Request<wire::ListAccessRequest>,
    ) -> Reply<wire::ListAccessReply> {
        let (admin, who, wanted) = open(&self.admin, request)?;
        let after = Some(wanted.after.as_str()).filter(|after| !after.is_empty());
        let resources = admin.list_stored(&who, &wanted.kind, after).await;
        reply(resources.map(|resources| wire::ListAccessReply { resources }))
    }

    async fn who_am_i(&self, request: Request<wire::WhoAmIRequest>) -> Reply<wire::WhoAmIReply> {
        let (admin, who, _) = open(&self.admin, request)?;
        let cluster = log::read(&*self.raft, query::cluster).map_err(|error| of_view(&error))?;
        let quotas = admin.own_quotas(&who).map_err(super::status::of_admin)?;
        reply(who.describe().map(|caller| wire::WhoAmIReply {
            feature_level: cluster.map_or(0, |cluster| cluster.feature_level),
            quotas,
            ..caller
        }))
    }

    async fn login(&self, request: Request<wire::LoginRequest>) -> Reply<wire::LoginReply> {
        let (admin, who, _) = open(&self.admin, request)?;
        reply(admin.login(&who).await)
    }

    async fn logout(&self, request: Request<wire::LogoutRequest>) -> Reply<wire::LogoutReply> {
        let (admin, who, _) = open(&self.admin, request)?;
        reply(admin.end_login(&who).await)
    }

    async fn await_revision(
        &self,
        request: Request<wire::AwaitRevisionRequest>,
    ) -> Reply<wire::AwaitRevisionReply> {
        let revision = LogIndex(request.get_ref().revision);
        let applied = self
            .raft
            .wait_applied(revision, runtime::now() + CONFIRM_TIMEOUT);
        applied.await.map_err(|error| of_admin(error.into()))?;
        self.admin.refresh_settings();
        Ok(Response::new(wire::AwaitRevisionReply {}))
    }
}
