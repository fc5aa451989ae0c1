//! Upstreams of the pull-through cache, and sync rules.

mod kept;
mod sync_rules;

use std::collections::BTreeMap;
use std::sync::Arc;

use access::kinds::Grants;
use access::vault::Vault;
use access::{Role, Rule};
use metadata::command::{ChangeResources, Command, PutResource};
use metadata::event;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, ABSENT, Invalid, Kind};
use metadata::view::MetadataView;
use mirror::cache::{self, Cache, Upstreams};
use mirror::normalize_upstream;
use mirror::sync::{self, Progress, Rules};
use prost::Message as _;
use proto::admin::{AddUpstreamRequest, UpstreamStatus};
use proto::resource::{RemoteEndpoint, RemoteSecret, SyncProgress, SyncRule, Upstream};
use registry::content::ContentError;

use crate::change::Proposal;

use crate::documents::Changes;
use crate::plan::{Action, Warning};
use crate::{Admin, AdminError, Change, Principal, Result};

/// The maximum number of upstreams, and also of sync rules.
const REMOTES_MAX: usize = 64;

/// The service that manages upstreams and sync rules. Clones share the same state.
#[derive(Clone)]
pub struct Remotes {
    pub(crate) admin: Admin,
    cache: Arc<Cache>,
}

crate::reviewed_by_admin!(Remotes);

impl From<ContentError> for AdminError {
    fn from(error: ContentError) -> AdminError {
        match error {
            ContentError::NotFound(what) => AdminError::NotFound(what),
            error if error.is_retryable() => AdminError::Unavailable(error.to_string()),
            error => Invalid(error.to_string()).into(),
        }
    }
}

/// Returns the initial progress record for a sync rule that is new or has changed.
fn fresh_progress(view: &dyn MetadataView, name: &str, rule: &SyncRule) -> Result<SyncProgress> {
    let before = resource::get::<Progress>(view, name)?
        .map(|stored| stored.body)
        .unwrap_or_default();
    // Keep the source's cluster ID and event cursor, so that the rule can still detect that the source cluster was
    // restored. A restore of the source is often the reason why a rule gets a new URL or password.
    let has_source = !rule.is_push && !before.source_cluster_id.is_empty();
    Ok(SyncProgress {
        requested: before.requested + u64::from(rule.on_events || rule.interval_ms > 0),
        event_cursor: if has_source {
            before.event_cursor
        } else {
            event::chain(view)?.last
        },
        current: None,
        blobs_checked_unix_ms: 0,
        event_repository: String::new(),
        error: String::new(),
        source_cluster_id: if has_source {
            before.source_cluster_id.clone()
        } else {
            String::new()
        },
        ..before
    })
}

/// Validates the upstreams and sync rules in `puts`, and appends a progress record for each sync rule.
fn complete(view: &dyn MetadataView, cache: &Cache, puts: &mut Vec<PutResource>) -> Result<()> {
    let (upstreams, rules) = (after::<Upstreams>(view, puts)?, after::<Rules>(view, puts)?);
    let configured = cache.configured();
    let all = upstreams
        .iter()
        .map(|(name, upstream)| (name.as_str(), upstream))
        .chain(configured.iter().map(|(name, one)| (name.as_str(), one)));
    let defaults =
        Vec::from_iter(all.filter_map(|(name, upstream)| upstream.is_default.then_some(name)));
    for PutResource { kind, name, .. } in puts.clone() {
        if let Some(rule) = rules.get(&name).filter(|_| kind == Rules::NAME) {
            refuse_two_way_overwrite(rule, &rules)?;
            puts.push(resource::put_command::<Progress>(
                &name,
                fresh_progress(view, &name, rule)?,
                None,
            )?);
        } else if kind == Upstreams::NAME {
            require_unconfigured(cache, &name)?;
            if let Some(endpoint) = upstreams.get(&name).and_then(|one| one.endpoint.as_ref())
                && cache.is_own_url(view, &endpoint.url)?
            {
                return Err(own_upstream(&endpoint.url));
            }
            if let Some(other) = defaults
                .iter()
                .find(|other| **other != name && defaults.contains(&name.as_str()))
            {
                return Err(AdminError::Precondition(format!(
                    "the upstream {name} would be a second default: {other} is the default already"
                )));
            }
        }
    }
    Ok(())
}

/// Fails if `rule` and another rule copy the same repositories in opposite directions, and one of them overwrites. The
/// rules check again for each tag, because the other cluster may have the opposite rule.
fn refuse_two_way_overwrite(rule: &SyncRule, rules: &BTreeMap<String, SyncRule>) -> Result<()> {
    let url = |rule: &SyncRule| rule.endpoint.clone().unwrap_or_default().url;
    let keeps_names = |rule: &SyncRule| rule.strip_prefix.is_empty() && rule.add_prefix.is_empty();
    let overlap = |one: &[String], other: &[String]| {
        one.is_empty()
            || other.is_empty()
            || one
                .iter()
                .any(|one| other.iter().any(|other| oci::globs_overlap(one, other)))
    };
    let opposite = rules.iter().find(|(_, other)| {
        other.is_push != rule.is_push
            && (rule.overwrites || other.overwrites)
            && [rule, other]
                .iter()
                .all(|one| keeps_names(one) && !one.no_overwrite)
            && url(other) == url(rule)
            && overlap(&rule.repositories, &other.repositories)
            && overlap(&rule.tags, &other.tags)
    });
    opposite.map_or(Ok(()), |(name, _)| {
        Err(AdminError::Precondition(format!(
            "the sync rule {name} copies in the opposite direction, so neither rule can have --overwrite"
        )))
    })
}

/// Fails unless the principal may connect to a remote registry through `proxy`. A proxy can receive a stored password or
/// the credentials of a node's helper, which an administrator must not learn.
fn authorize_connection(principal: &Principal, proxy: &str) -> Result<()> {
    principal.authorize()?;
    if proxy.is_empty() || principal.session().is_none() {
        return Ok(());
    }
    Err(AdminError::Forbidden(
        "--proxy needs an operator's credentials, because a proxy can read the registry's password"
            .to_owned(),
    ))
}

fn own_upstream(url: &str) -> AdminError {
    AdminError::Precondition(format!(
        "{url} is this cluster, which cannot be its own upstream; give the address of the other \
         registry"
    ))
}

/// Fails if an imported image set has stored images under the upstream's name, and those images come from a different
/// registry than the upstream's. The upstream would serve them as if they came from its own registry.
fn require_own_imports(view: &dyn MetadataView, name: &str, namespace: &str) -> Result<()> {
    let before = resource::get::<Upstreams>(view, name)?;
    if before.is_some_and(|before| before.body.namespace == namespace) {
        return Ok(());
    }
    let prefix = format!("{name}/");
    let mut found = resource::select::<metadata::imageset::Origins, _>(view, None, 1, |origin| {
        Some(origin.body).filter(|one| {
            one.repository.starts_with(&prefix) && one.host != oci::canonical_host(namespace)
        })
    })?;
    found.pop().map_or(Ok(()), |one| {
        Err(AdminError::Precondition(format!(
            "{} holds imported images of {}. If this upstream were added, the imported images \
             would be served as those of {namespace}, which is a different registry; choose \
             another upstream name or another --namespace",
            one.repository, one.host
        )))
    })
}

fn require_unconfigured(cache: &Cache, name: &str) -> Result<()> {
    if cache.configured().is_some_and(|(taken, _)| taken == name) {
        return Err(AdminError::Precondition(format!(
            "the upstream {name} comes from the setting `mirror`; change it in the nodes' configuration, or end it with \
             `clusterctl config unset mirror`"
        )));
    }
    Ok(())
}

/// Like [`complete`], for a document. Documents contain no passwords, so this also checks each entry against the
/// credentials that are already stored.
pub(crate) fn complete_document(
    view: &dyn MetadataView,
    cache: &Cache,
    changes: &mut Changes,
) -> Result<()> {
    complete(view, cache, &mut changes.command.puts)?;
    for PutResource {
        kind,
        name,
        body,
        expected,
        ..
    } in &changes.command.puts
    {
        let (endpoint, secret) = match kind.as_str() {
            Rules::NAME => (
                SyncRule::decode(body.clone()).unwrap_or_default().endpoint,
                sync::secret_name(name),
            ),
            Upstreams::NAME => {
                let upstream = Upstream::decode(body.clone()).unwrap_or_default();
                require_own_imports(view, name, &upstream.namespace)?;
                (upstream.endpoint, cache::secret_name(name))
            }
            _ => continue,
        };
        let mut endpoint = endpoint.unwrap_or_default();
        // For a new entry, a missing password is only a warning, so that the output of `clusterctl get` can be applied
        // to a new cluster.
        if *expected == Some(ABSENT) && !std::mem::take(&mut endpoint.username).is_empty() {
            changes.warnings.push(Warning::Hint(format!("the {kind} {name} fails until `clusterctl {kind} add --replace` gives it its password")));
        }
        let checked = cache.connector().check_stored(&endpoint, &secret);
        checked.map_err(|error| Invalid(format!("the {kind} {name}: {error}")))?;
    }
    Ok(())
}

/// Returns all resources of kind `K` as they will be after `puts` are applied. Fails if there would be too many.
fn after<K: Kind>(
    view: &dyn MetadataView,
    puts: &[PutResource],
) -> Result<BTreeMap<String, K::Body>> {
    let stored = resource::list::<K>(view, "", None, usize::MAX)?
        .into_iter()
        .map(|one| (one.name, one.body));
    let new = puts.iter().filter(|put| put.kind == K::NAME).map(|put| {
        (
            put.name.clone(),
            K::Body::decode(put.body.clone()).unwrap_or_default(),
        )
    });
    Some(BTreeMap::from_iter(stored.chain(new)))
        .filter(|all| all.len() <= REMOTES_MAX)
        .ok_or_else(|| too_many(K::NAME))
}

fn too_many(kind: &str) -> AdminError {
    AdminError::Precondition(format!(
        "too many resources of the kind {kind}: a cluster can have at most {REMOTES_MAX}"
    ))
}

/// Returns the command that creates or replaces a resource. Fails if the resource exists and `replace` is false.
fn put<K: Kind>(
    view: &dyn MetadataView,
    name: &str,
    body: K::Body,
    replace: bool,
) -> Result<PutResource> {
    let existing = resource::get::<K>(view, name)?.map(|stored| stored.revision);
    if existing.is_some() && !replace {
        return Err(AdminError::Replaceable(format!("the {} {name}", K::NAME)));
    }
    Ok(resource::put_command::<K>(
        name,
        body,
        Some(existing.unwrap_or(ABSENT)),
    )?)
}

impl Remotes {
    /// The default time for which a cached tag is served before it is checked against the upstream again.
    pub const DEFAULT_TTL_MS: u64 = 300_000;
    /// The default time after which a cached image that nobody pulls is evicted.
    pub const DEFAULT_MAX_IDLE_MS: u64 = 30 * 86_400_000;

    /// Creates the service from this node's components.
    pub fn new(admin: Admin, cache: Arc<Cache>) -> Remotes {
        Remotes { admin, cache }
    }

    /// Returns the command that stores the password and proxy for a remote registry. If both are empty, the command
    /// deletes the stored secret.
    fn secret(
        &self,
        name: &str,
        endpoint: &RemoteEndpoint,
        secret: &RemoteSecret,
    ) -> Result<Command> {
        if endpoint.username.is_empty() != secret.password.is_empty() {
            return Err(Invalid(
                "a username and a password must be given together, but one of them is missing"
                    .to_owned(),
            )
            .into());
        }
        self.cache.connector().check(endpoint, secret)?;
        if secret.password.is_empty() && secret.proxy.is_empty() {
            return Ok(Vault::delete_command(name));
        }
        Ok(self
            .admin
            .access
            .vault()
            .put_command(name, &secret.encode_to_vec(), None)?)
    }

    /// Adds an upstream, so that another registry's repositories can be pulled under the prefix `NAME/`.
    #[crate::boxed]
    pub async fn add_upstream(
        &self,
        principal: &Principal,
        request: AddUpstreamRequest,
    ) -> Result<Change> {
        authorize_connection(principal, &request.proxy)?;
        let (name, mut upstream) = (
            request.name.to_lowercase(),
            request.upstream.unwrap_or_default(),
        );
        let mut login = RemoteSecret {
            password: request.password,
            proxy: request.proxy,
            ..RemoteSecret::default()
        };
        let namespace = normalize_upstream(upstream.endpoint.get_or_insert_default())?;
        if request.replace {
            self.keep_upstream(&name, &mut upstream, &mut login).await?;
        }
        let endpoint = upstream.endpoint.get_or_insert_default();
        login.url.clone_from(&endpoint.url);
        let secret = self.secret(&cache::secret_name(&name), endpoint, &login)?;
        // A failed probe is only a warning, because an air-gapped cluster can never reach its upstreams.
        let (probe, is_own) = tokio::join!(
            self.cache.connector().probe(endpoint, &login),
            self.cache.reaches_itself(endpoint, &login)
        );
        if is_own {
            return Err(own_upstream(&endpoint.url));
        }
        let failure = probe.err();
        upstream.namespace = if upstream.namespace.is_empty() {
            namespace
        } else {
            upstream.namespace.to_lowercase()
        };

        let propose = |view: &dyn MetadataView| {
            require_own_imports(view, &name, &upstream.namespace)?;
            let put = put::<Upstreams>(view, &name, upstream, request.replace)?;
            self.proposal(view, put, secret)
        };
        let mut prepared = self.admin.prepare(principal, propose).await?;
        let failure = failure.map(|error| format!("the upstream {name} does not work: {error}"));
        prepared.planner.hint(failure);
        let missing = self.admin.look(|view| missing_grant(view, &name))?;
        prepared.planner.hint(missing);
        self.admin.commit(principal, prepared).await
    }

    /// Builds the proposal that stores an upstream or sync rule with its secret. A sync rule and its progress record
    /// are written in one log entry, because the progress record requests a new run, which could otherwise start with
    /// the old rule.
    fn proposal(
        &self,
        view: &dyn MetadataView,
        put: PutResource,
        secret: Command,
    ) -> Result<Proposal> {
        let mut puts = vec![put];
        complete(view, &self.cache, &mut puts)?;
        let last = Some(Command::ChangeResources(ChangeResources {
            puts,
            deletes: Vec::new(),
        }));
        Ok(Proposal {
            last,
            ..vec![secret].into()
        }
        .replacing())
    }

    /// Removes an upstream and its cached images.
    #[crate::boxed]
    pub async fn remove_upstream(&self, principal: &Principal, name: &str) -> Result<Change> {
        let name = name.to_lowercase();
        let listed = self
            .upstreams(principal)
            .await?
            .into_iter()
            .find(|one| one.name == name);
        require_unconfigured(&self.cache, &name)?;
        if listed.is_none() && self.admin.review.is_preview() {
            return Err(AdminError::NotFound(format!("the upstream {name}")));
        }
        let removal = self.admin.prepare(principal, |view| {
            let commands = vec![
                resource::delete::<Upstreams>(&name, None),
                Vault::delete_command(&cache::secret_name(&name)),
            ];
            Ok(resource::get::<Upstreams>(view, &name)?
                .map(|_| commands.into())
                .unwrap_or_default())
        });
        let mut removal = removal.await?;
        removal.planner.count(
            Action::DeleteImage,
            listed.map_or(0, |one| one.cached_manifests),
        );
        let keeper = self
            .admin
            .look(|view| Ok(metadata::imageset::any_keeper(view, &format!("{name}/"))?))?;
        removal.planner.harm(
            keeper.map(|set| format!("the image set {set} names images of the upstream {name}")),
        );
        let (remotes, caller, purged) = (self.clone(), principal.clone(), name.clone());
        let remove = async move {
            let mut change = remotes.admin.commit(&caller, removal).await?;
            // Purge the cache even if the upstream is already gone, so that a failed removal can be retried.
            change.changed += remotes.cache.purge(&purged).await?;
            Ok(change)
        };
        let change = self.admin.tracked(remove).await?;
        Some(change)
            .filter(|change| change.changed > 0)
            .ok_or(AdminError::NotFound(format!("the upstream {name}")))
    }

    /// Returns all upstreams with their cache statistics.
    #[crate::boxed]
    pub async fn upstreams(&self, principal: &Principal) -> Result<Vec<UpstreamStatus>> {
        self.admin.read(principal, |_| Ok(())).await?;
        Ok(self.cache.statuses().await?)
    }
}

/// Returns a hint if logins are required and only administrators may pull from the upstream.
fn missing_grant(view: &dyn MetadataView, name: &str) -> Result<Option<String>> {
    let pattern: RepositoryPattern = format!("{name}/*").parse()?;
    let granted = resource::select::<Grants, _>(view, None, 1, |grant| {
        let rule = Rule::of(&grant.body).ok()?;
        (rule.role != Role::Admin && pattern.overlaps(rule.repositories.as_str())).then_some(())
    })?;
    Ok((granted.is_empty() && resource::is_login_required(view)?).then(|| {
        format!(
            "only administrators may pull from {name}; to allow every account, run `clusterctl grant add \
             authenticated pull '{name}/*'`"
        )
    }))
}
