//! Documents, and the policies that act on images.

use std::sync::Arc;

use access::Role;
use access::kinds::SsoIdentities;
use metadata::command::Command;
use metadata::policy::Quotas;
use metadata::resource::Kind as _;
use oci::{Reference, RepositoryName};
use policy::Policies;
use proto::admin::{
    AffectedImages, ApplyReply, ApplyRequest, DescribedResource, ImageVerdict, RetainReply,
};
use registry::Registry;

use crate::change::Plan;
use crate::{Admin, AdminError, Change, Principal, Result, blocking, documents, remotes, removal};

/// The service. Clones share everything.
#[derive(Clone)]
pub struct Governance {
    pub(crate) admin: Admin,
    pub(crate) registry: Arc<Registry>,
    pub(crate) cache: Arc<mirror::cache::Cache>,
    pub(crate) policies: Arc<Policies>,
}

impl Governance {
    /// The service of the node that these belong to.
    pub fn new(
        admin: Admin,
        registry: Arc<Registry>,
        cache: Arc<mirror::cache::Cache>,
        policies: Arc<Policies>,
    ) -> Governance {
        Governance {
            admin,
            registry,
            cache,
            policies,
        }
    }

    /// The resources of these kinds, or of all.
    pub async fn get(
        &self,
        principal: &Principal,
        kinds: &[String],
    ) -> Result<Vec<DescribedResource>> {
        let authority = principal.authority()?;
        self.admin
            .read_unchecked(|view| documents::get(view, &authority, kinds))
            .await
    }

    /// Makes the resources what the document says. A new quota has counted what exists when this returns.
    pub async fn apply(&self, principal: &Principal, request: &ApplyRequest) -> Result<ApplyReply> {
        let authority = principal.authority()?;
        let planned = self.admin.read_unchecked(|view| {
            let mut changes =
                documents::changes(view, &authority, &request.document, request.prune)?;
            remotes::complete(view, &self.cache, &mut changes.command.puts)?;
            self.admin.check_disabling(view, &mut changes)?;
            Ok(changes)
        });
        let documents::Changes {
            command,
            listed,
            warnings,
        } = planned.await?;
        if !authority.is_admin()
            && command
                .puts
                .iter()
                .any(|put| put.kind == policy::retention::Retentions::NAME)
        {
            self.registry.require_deletes()?;
        }
        let changed = listed.iter().filter(|one| one.action != "keep").count();
        let mut plan = Plan {
            last: (changed > 0).then_some(Command::ChangeResources(command)),
            warnings,
            ..Plan::default()
        };
        if request.dry_run {
            self.admin
                .look(|view| self.admin.keep_an_admin(view, principal, &mut plan))?;
            return Ok(ApplyReply {
                resources: listed,
                change: None,
                warnings: plan.warnings,
            });
        }
        let mut change = Change {
            changed,
            ..self.admin.change_unchecked(principal, |_| Ok(plan)).await?
        };
        if listed.iter().any(|one| one.kind == Quotas::NAME)
            && self.policies.count_quotas().await.is_err()
        {
            change
                .warnings
                .push("a quota is still counting what exists; the leader continues".to_owned());
        }
        if listed
            .iter()
            .any(|one| one.kind == policy::scan::Scans::NAME && one.action != "delete")
            && !self.policies.has_scanner()
        {
            change
                .warnings
                .push("no scanner is configured; set scan.trivy on every node".to_owned());
        }
        Ok(ApplyReply {
            resources: listed,
            change: Some(change.into()),
            warnings: Vec::new(),
        })
    }

    /// Removes a rule, a grant, a membership or a trusted key.
    pub async fn remove(&self, principal: &Principal, kind: &str, name: &str) -> Result<Change> {
        let authority = principal.authority()?;
        self.admin
            .change_unchecked(principal, |view| {
                let delete = documents::removal(view, &authority, kind, name)?;
                Ok(Plan::from(vec![if delete.kind == SsoIdentities::NAME {
                    removal::unbinding(view, delete)?
                } else {
                    Command::DeleteResource(delete)
                }]))
            })
            .await
    }

    /// Runs the retention rules now, or shows what they would do.
    pub async fn retain(
        &self,
        principal: &Principal,
        pattern: &str,
        dry_run: bool,
    ) -> Result<RetainReply> {
        let authority = principal.authority()?;
        let patterns = if !pattern.is_empty() {
            authority.require(pattern)?;
            vec![pattern.to_owned()]
        } else if authority.is_admin() {
            vec!["*".to_owned()]
        } else {
            principal.teams()
        };
        if !dry_run && !matches!(principal, Principal::Operator) {
            self.registry.require_deletes()?;
        }
        let (policies, subject) = (self.policies.clone(), principal.name().to_owned());
        let turn = authority.long_call()?;
        let run = self
            .admin
            .work
            .token()
            .run_until_cancelled_owned(async move {
                let _turn = turn;
                policies.retain_all(&patterns, dry_run, &subject).await
            });
        self.admin
            .tracked(async move {
                Ok(run
                    .await
                    .ok_or_else(|| AdminError::Unavailable("this node is stopping".to_owned()))??)
            })
            .await
    }

    /// An image's findings and signatures, and whether it may be pulled.
    pub async fn inspect(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ImageVerdict> {
        let (name, reference) = (RepositoryName::parse(name)?, Reference::parse(reference)?);
        principal.require(&name, Role::Pull)?;
        Ok(Box::pin(self.policies.inspect(&name, &reference)).await?)
    }

    /// Whether [`Governance::request_scan`] would be accepted.
    pub fn may_scan(&self, principal: &Principal, name: &RepositoryName) -> bool {
        self.policies.has_scanner() && principal.require_restore(name).is_ok()
    }

    /// Queues a scan.
    pub async fn request_scan(
        &self,
        principal: &Principal,
        name: &str,
        reference: &str,
    ) -> Result<ImageVerdict> {
        let repository = RepositoryName::parse(name)?;
        principal.require_restore(&repository)?;
        self.policies
            .request_scan(&repository, &Reference::parse(reference)?)
            .await?;
        self.inspect(principal, name, reference).await
    }

    /// A page of the images with a finding, among those that the principal may pull.
    pub async fn find_vulnerability(
        &self,
        principal: &Principal,
        id: &str,
        after: &str,
    ) -> Result<AffectedImages> {
        principal.require_catalog()?;
        self.admin.read_unchecked(|_| Ok(())).await?;
        let (admin, principal, id, after) = (
            self.admin.clone(),
            principal.clone(),
            id.trim().to_owned(),
            after.to_owned(),
        );
        blocking(move || {
            admin.look(|view| {
                Ok(policy::scan::affected(view, &id, &after, |name| {
                    principal.require(name, Role::Pull).is_ok()
                })?)
            })
        })
        .await
    }
}
