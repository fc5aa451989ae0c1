//! Enables and disables authentication, maintains its keys, and explains access decisions.

use std::collections::BTreeMap;
use std::time::Duration;

use access::kinds::{Grants, Locks};
use access::vault::VaultError;
use access::{LoginSource, Mode, Name, Permissions, Role, Subject};
use metadata::feature_level::FLOOR;
use metadata::ids::NodeId;
use metadata::resource::{self, Invalid, LoginRequired, SINGLETON};
use metadata::view::MetadataView;
use oci::RepositoryName;
use runtime::Job;

use crate::change::Proposal;
use crate::{Admin, AdminError, Change, Principal, Result, deadline};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The maintenance job runs at this shorter interval while the node refuses requests because it is waiting for
/// authentication to be enabled.
const PENDING_INTERVAL: Duration = Duration::from_millis(100);

/// The status of authentication, as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthStatus {
    /// True if authentication is enabled. This setting applies to the whole cluster.
    pub is_enabled: bool,
    /// The login sources that this node is configured with.
    pub sources: Vec<&'static str>,
}

/// The answer of [`Admin::can_i`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub is_allowed: bool,
    /// The reason for the decision, such as the grant that allows the action or the role that is missing.
    pub reason: String,
}

/// The login sources of all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSources {
    /// For each login source, the nodes that are configured with it.
    pub nodes: BTreeMap<LoginSource, Vec<NodeId>>,
    /// The nodes whose login sources are unknown, because they are unreachable or reported a source that this version
    /// does not recognize.
    pub unreachable: Vec<NodeId>,
}

impl Admin {
    /// Asks every member for its login sources.
    #[crate::boxed]
    pub async fn cluster_sources(&self, principal: &Principal) -> Result<ClusterSources> {
        principal.authorize()?;
        let mut all = ClusterSources::default();
        for source in self.access.options().login_sources() {
            all.nodes.insert(source, vec![self.log.node_id()]);
        }
        for (node, names) in self.peers.login_sources().await {
            let sources: Option<Vec<_>> =
                names.and_then(|names| names.iter().map(|name| LoginSource::named(name)).collect());
            all.unreachable.extend(sources.is_none().then_some(node));
            for source in sources.into_iter().flatten() {
                all.nodes.entry(source).or_default().push(node);
            }
        }
        all.nodes.values_mut().for_each(|nodes| nodes.sort());
        Ok(all)
    }

    /// Returns whether authentication is enabled, and which login sources this node has.
    #[crate::boxed]
    pub async fn auth_status(&self, principal: &Principal) -> Result<AuthStatus> {
        Ok(AuthStatus {
            is_enabled: self
                .read(principal, |view| Ok(resource::is_login_required(view)?))
                .await?,
            sources: self.access.options().sources(),
        })
    }

    pub(crate) async fn ensure_token_keys(&self) -> Result<()> {
        match self.access.maintain_token_keys().await {
            // A conflict means that another node has just created the keys.
            Ok(()) | Err(VaultError::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Enables authentication on every node.
    #[crate::boxed]
    pub async fn enable_auth(&self, principal: &Principal) -> Result<Change> {
        self.read(principal, |_| Ok(())).await?;
        self.log.require_level(FLOOR, deadline()).await?;
        self.ensure_token_keys().await?;
        self.change(principal, |view| {
            let mut plan = Proposal::default();
            if !resource::is_login_required(view)? {
                plan.commands.push(resource::put::<LoginRequired>(SINGLETON, LoginRequired {}, None)?);
            }
            let options = self.access.options();
            let allows = options.htpasswd_role.is_some() || options.token_server.is_some();
            if !allows && resource::list::<Grants>(view, "", None, 1)?.is_empty() {
                let warning = "there are no grants, so nobody can pull or push; add one with `clusterctl grant add`";
                plan.hint([warning.to_owned()]);
            }
            Ok(plan)
        })
        .await
    }

    /// Disables authentication for the whole cluster. Accounts and grants are kept.
    ///
    /// Every member must first report that it has no login source configured. A node with a login source would enable
    /// authentication again, and until then the other nodes would be unprotected.
    #[crate::boxed]
    pub async fn disable_auth(&self, principal: &Principal) -> Result<Change> {
        let own = self.auth_status(principal).await?;
        if own.is_enabled || !own.sources.is_empty() {
            let all = self.cluster_sources(principal).await?;
            if let Some((source, [node, ..])) = all
                .nodes
                .iter()
                .map(|(source, nodes)| (source.name(), &nodes[..]))
                .next()
            {
                return Err(AdminError::Precondition(format!(
                    "cannot disable authentication: a login source ({source}) of node {node} \
                     keeps authentication on; remove that source from every node's configuration \
                     first, or with `clusterctl config unset`"
                )));
            } else if let Some(node) = all.unreachable.first() {
                return Err(AdminError::Precondition(format!(
                    "node {node} is unreachable, and may have a login source that keeps \
                     authentication on; start or remove that node first"
                )));
            }
        }
        let delete = own
            .is_enabled
            .then(|| resource::delete::<LoginRequired>(SINGLETON, None));
        self.change(principal, |_| Ok(Vec::from_iter(delete).into()))
            .await
    }

    /// Replaces the key that signs bearer tokens. If `revoke` is true, all bearer tokens issued so far become invalid.
    #[crate::boxed]
    pub async fn rotate_token_key(&self, principal: &Principal, revoke: bool) -> Result<Change> {
        self.read(principal, |_| Ok(())).await?;
        let (admin, name) = (self.clone(), principal.name().to_owned());
        self.tracked(async move {
            let revision = admin.access.rotate_token_keys(revoke, &name).await?;
            Ok(Change {
                revision,
                changed: 1,
                unconfirmed: admin.peers.await_revision(revision).await,
                warnings: Vec::new(),
            })
        })
        .await
    }

    /// Re-encrypts the stored secrets with each of this node's cluster secrets, so that they stay readable after one
    /// cluster secret is removed.
    #[crate::boxed]
    pub async fn reseal_secrets(&self) -> Result<()> {
        let until = deadline();
        loop {
            match self.access.vault().reseal().await {
                // The leader may be re-encrypting the same secrets at the same time, so the write of any secret can
                // conflict. Retry until the deadline.
                Err(VaultError::Conflict(_)) if runtime::now() < until => {}
                done => return Ok(done?),
            }
        }
    }

    /// Returns whether `subject`, as a member of `groups`, may perform `action` in `repository`, together with the
    /// reason.
    #[crate::boxed]
    pub async fn can_i(
        &self,
        principal: &Principal,
        subject: &str,
        groups: &[String],
        action: &str,
        repository: &str,
    ) -> Result<Decision> {
        let (subject, needed) = (Subject::parse(subject)?, Role::for_action(action)?);
        let repository =
            RepositoryName::parse(repository).map_err(|error| Invalid(error.to_string()))?;
        let groups: Vec<Name> = groups
            .iter()
            .map(|group| Name::group(group))
            .collect::<std::result::Result<_, _>>()?;
        self.read(principal, |view| {
            self.decide(view, (&subject, &groups), needed, &repository)
        })
        .await
    }

    /// Decides whether the subject has the role `needed` in the repository, using the same grants as for a real
    /// request.
    pub(crate) fn decide(
        &self,
        view: &dyn MetadataView,
        (subject, groups): (&Subject, &[Name]),
        needed: Role,
        repository: &RepositoryName,
    ) -> Result<Decision> {
        let decide = |is_allowed, reason: String| Ok(Decision { is_allowed, reason });
        if !resource::is_login_required(view)? {
            return decide(true, "authentication is off".to_owned());
        }
        match (subject, subject.created(view)?) {
            _ if subject.is_disabled(view)? => {
                return decide(false, format!("{subject} is disabled"));
            }
            (Subject::Robot(_), None) => {
                return decide(false, format!("{subject} does not exist"));
            }
            (Subject::User(name), None)
                if resource::get::<Locks>(view, name.as_str())?.is_some()
                    && self.access.options().sso.is_none() =>
            {
                return decide(false, format!("{subject} was removed, and is locked out"));
            }
            (Subject::User(name), None) if self.access.htpasswd_role(name) >= Some(needed) => {
                return decide(
                    true,
                    "the user is in the htpasswd file, and the role that auth.htpasswd_role gives \
                     to those users allows this action"
                        .to_owned(),
                );
            }
            _ => {}
        }
        let permissions = Permissions::load(view, subject, groups)?;
        let owning = permissions.rules().find(|rule| {
            needed == Role::Owner && rule.owns() && rule.repositories.matches(repository)
        });
        let Some(rule) = owning.or(permissions.best(repository)) else {
            return decide(false, format!("no grant of {subject} matches {repository}"));
        };
        let held = format!(
            "{} has {} on {}",
            rule.subject,
            rule.role,
            rule.repositories.as_str()
        );
        if rule.role >= needed && permissions.role(repository) < Some(needed) {
            decide(
                false,
                format!("{held}, but needs the role {needed}{}", access::GUARDED),
            )
        } else if rule.role >= needed && (needed != Role::Owner || rule.owns()) {
            decide(true, held)
        } else {
            decide(
                false,
                format!("{held}, but this action needs the role {needed}"),
            )
        }
    }

    /// Runs the background job that enables authentication if this node has a login source. On the leader, the job also
    /// rotates token keys and re-encrypts stored secrets.
    pub(crate) async fn maintain(self) {
        let mut job = Job::new(
            &self.work,
            "authentication",
            "set up authentication",
            MAINTENANCE_INTERVAL,
        )
        .retrying(MAINTENANCE_INTERVAL, MAINTENANCE_INTERVAL);
        loop {
            if let Some(Ok(Some(Mode::Pending))) = job.run(self.maintain_once()).await {
                job.run_next_in(PENDING_INTERVAL);
            }
        }
    }

    async fn maintain_once(&self) -> Result<Option<Mode>> {
        let mode = self.access.mode().ok();
        if mode == Some(Mode::Enforced) {
            // A generated password must not undo a later `auth disable`.
            self.access.set_first_password(None);
        }
        let outcome = if mode == Some(Mode::Pending) && self.log.has_quorum() {
            self.bootstrap().await.map(|change| {
                change
                    .warnings
                    .iter()
                    .for_each(|warning| tracing::warn!("{warning}"))
            })
        } else if self.log.is_leader() {
            self.maintain_secrets(mode).await
        } else {
            Ok(())
        };
        let recorded = self.access.record_scan_database().await;
        match outcome.and(recorded.map_err(Into::into)) {
            // Elections and conflicting writes are temporary, so they do not count as failures of the job.
            Ok(()) | Err(AdminError::Unavailable(_) | AdminError::Conflict) => Ok(mode),
            Err(error) => Err(error),
        }
    }

    /// Creates the initial administrator, if a password is configured, and then enables authentication. The
    /// administrator comes first, so that an interruption between the two steps cannot leave a cluster that nobody can
    /// log in to.
    async fn bootstrap(&self) -> Result<Change> {
        let cluster = &Principal::Cluster;
        // Create the administrator only if authentication is still off. Otherwise a node that is catching up could
        // re-create an administrator who was removed.
        if let Some(password) = self.access.admin_password()
            && !self.auth_status(cluster).await?.is_enabled
        {
            self.add_first_admin(cluster, password).await?;
        }
        self.enable_auth(cluster).await
    }

    /// Makes the user `admin` an administrator. Returns false if the user existed, in which case the password stays.
    async fn add_first_admin(&self, principal: &Principal, password: String) -> Result<bool> {
        let is_new = match self.add_user(principal, "admin", password).await {
            Ok(_) => true,
            Err(AdminError::Exists(_)) => false,
            Err(error) => return Err(error),
        };
        self.add_grants(principal, "user:admin", "admin", &["*".to_owned()])
            .await?;
        Ok(is_new)
    }

    /// Makes the user `admin` an administrator, and enables authentication. Returns false if the user existed, in which
    /// case the password stays.
    #[crate::boxed]
    pub async fn secure(&self, principal: &Principal, password: String) -> Result<bool> {
        let is_new = self.add_first_admin(principal, password).await?;
        self.enable_auth(principal).await.map(|_| is_new)
    }

    /// Periodically retries an LDAP server that has refused the bind account, so that the health problem clears without
    /// a login. It waits for the longest backoff interval, so that these attempts do not lock the account.
    pub(crate) async fn retry_ldap(self) {
        loop {
            tokio::time::sleep(runtime::Holdoff::LONGEST).await;
            self.access.retry_ldap().await;
        }
    }

    /// Runs the background job that asks the single sign-on provider whether its users still exist.
    pub(crate) async fn renew_sign_ons(self) {
        let interval = self.access.sign_on_interval().clone();
        let renewals = interval.rerun(|interval| self.renew_sign_ons_every(*interval));
        renewals.await;
    }

    async fn renew_sign_ons_every(&self, interval: Option<Duration>) {
        let Some(interval) = interval else {
            return;
        };
        let job = Job::new(
            &self.work,
            "sign-on-renewal",
            "confirm users at the single sign-on provider",
            interval,
        );
        let mut job = job
            .on_leader(metadata::log::leading(&self.log))
            .steady()
            .advisory(true);
        loop {
            job.run(self.access.renew_sign_ons()).await;
        }
    }

    async fn maintain_secrets(&self, mode: Option<Mode>) -> Result<()> {
        self.reseal_secrets().await?;
        if mode == Some(Mode::Enforced) {
            self.access.maintain_token_keys().await?;
        }
        Ok(())
    }
}
