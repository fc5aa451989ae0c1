//! Determines which upstream, if any, serves a repository name.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use access::Permissions;
use metadata::cached::is_cached;
use metadata::event;
use metadata::ids::LogIndex;
use metadata::imageset::SetVersions;
use metadata::query::{self, browse};
use metadata::resource::{self, Invalid, Kind};
use metadata::view::{MetadataView, ViewError};
use oci::{DOCKER_HUB, RepositoryName, canonical_host};
use parking_lot::Mutex;
use proto::resource::{RemoteSecret, Upstream};
use runtime::Job;

use super::{Cache, Configured};
use crate::headers::own_fingerprint;
use crate::remote::{Remote, split_path};
use registry::content::{ContentError, Result};

/// The resource kind of upstream registries. An upstream's name is the prefix of its cached repositories.
pub struct Upstreams;

impl Kind for Upstreams {
    type Body = Upstream;
    const NAME: &'static str = "upstream";
    const MAX_BYTES: usize = trust::pem::RESOURCE_MAX_BYTES;

    fn feature_level(upstream: &Upstream) -> u32 {
        match &upstream.endpoint {
            Some(endpoint) if !split_path(&endpoint.url).1.is_empty() => {
                metadata::feature_level::UPSTREAM_PATHS_LEVEL
            }
            _ => Self::FEATURE_LEVEL,
        }
    }

    fn validate(name: &str, _: &Upstream) -> std::result::Result<(), Invalid> {
        if RepositoryName::parse(name).is_err() || name.contains('/') || name.len() > 64 {
            return Err(Invalid(format!(
                "invalid upstream name {name:?}: use lower-case letters and digits, as in a repository name, without /"
            )));
        }
        Ok(())
    }

    fn redact(body: Upstream) -> Upstream {
        body
    }

    fn summary(body: &Upstream) -> String {
        body.endpoint.clone().unwrap_or_default().url
    }
}

/// The name of an upstream's secret in the vault.
pub fn secret_name(name: &str) -> String {
    format!("upstream/{name}")
}

pub(super) struct Entry {
    pub(super) name: String,
    pub(super) settings: Upstream,
    /// The host of the registry whose images this upstream serves, in its canonical spelling.
    pub(super) host: String,
    /// The revision of the upstream's stored settings, or `None` if the upstream is defined in the node's configuration
    /// file.
    pub(super) revision: Option<LogIndex>,
    /// The password of the upstream in the configuration. The passwords of other upstreams are in the vault.
    secret: RemoteSecret,
    remote: OnceLock<Arc<Remote>>,
    /// The job entry that reports this upstream as failing. It is created when a request fails and removed when one
    /// succeeds.
    outage: Mutex<Option<Job>>,
}

impl Entry {
    pub(super) fn new(name: String, settings: Upstream, revision: Option<LogIndex>) -> Arc<Entry> {
        Entry::with_secret(name, settings, revision, RemoteSecret::default())
    }

    fn with_secret(
        name: String,
        settings: Upstream,
        revision: Option<LogIndex>,
        secret: RemoteSecret,
    ) -> Arc<Entry> {
        Arc::new(Entry {
            secret,
            name,
            host: canonical_host(&settings.namespace).into_owned(),
            settings,
            revision,
            remote: OnceLock::new(),
            outage: Mutex::default(),
        })
    }

    /// Returns the host by which clients name this upstream's registry. Unlike the field `host`, the result keeps an
    /// explicit `:443`.
    pub(super) fn namespace(&self) -> &str {
        if self.host == DOCKER_HUB {
            DOCKER_HUB
        } else {
            &self.settings.namespace
        }
    }

    /// Returns the `ns` parameter for requests to this upstream, or `None` if the namespace is the URL's host. The
    /// parameter is omitted in that case, because an Argosy cluster skips its default upstream if it does not recognise
    /// the `ns` host.
    fn namespace_to_send(&self) -> Option<&str> {
        let url = &self.settings.endpoint.as_ref()?.url;
        let (_, authority) = url.split_once("://")?;
        // A path already says which images are meant.
        (self.path().is_empty() && canonical_host(authority) != self.host).then(|| self.namespace())
    }

    /// Returns the path of the upstream's URL, with which all its repository names start.
    fn path(&self) -> &str {
        let endpoint = self.settings.endpoint.as_ref();
        endpoint.map_or("", |endpoint| split_path(&endpoint.url).1)
    }
}

#[derive(Default)]
pub(super) struct Table {
    revision: Option<LogIndex>,
    configured: Arc<Option<Configured>>,
    pub(super) entries: Vec<Arc<Entry>>,
    /// True if there are no upstreams or image sets, so that repository names need no resolution.
    pub(super) is_plain: bool,
    /// The grants that make a name somebody's own.
    pushers: Permissions,
}

/// A repository of an upstream.
#[derive(Clone)]
pub struct Target {
    /// The local repository that caches the upstream's repository.
    pub local: RepositoryName,
    /// True if this upstream was chosen as a fallback: either it is the default upstream, or the repository name starts
    /// with its registry's host. False if the request selected the upstream by its name or by the `ns` parameter.
    pub is_default: bool,
    pub(super) remote: RepositoryName,
    pub(super) upstream: Arc<Entry>,
}

impl Target {
    pub(super) fn new(upstream: &Arc<Entry>, name: &str, is_default: bool) -> Option<Target> {
        let is_official = upstream.host == DOCKER_HUB && !name.contains('/');
        let remote = format!("{}{name}", if is_official { "library/" } else { "" });
        Some(Target {
            local: RepositoryName::parse(&format!("{}/{remote}", upstream.name)).ok()?,
            remote: RepositoryName::parse(
                format!("{}/{remote}", upstream.path()).trim_start_matches('/'),
            )
            .ok()?,
            is_default,
            upstream: upstream.clone(),
        })
    }

    /// Returns the repository's name at the upstream, as `HOST/REPOSITORY`.
    pub(super) fn original(&self) -> String {
        let name = &self.local.as_str()[self.upstream.name.len()..];
        format!("{}{name}", self.upstream.host)
    }

    /// Returns true if the upstream is defined in the node's configuration file, which makes the node a transparent
    /// mirror of that registry.
    pub fn is_configured(&self) -> bool {
        self.upstream.revision.is_none()
    }
}

/// Returns true if a client has pushed to the repository, which means that it has manifests and the cache did not store
/// them.
pub(super) fn is_pushed(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> std::result::Result<bool, ViewError> {
    Ok(!is_cached(view, name)? && !browse::manifests(view, name, None, 1)?.is_empty())
}

/// Returns true if the repository was imported from a snapshot archive. Only the writer of its first tag, or else of
/// its first manifest, is checked.
pub(super) fn is_imported(
    view: &dyn MetadataView,
    name: &RepositoryName,
) -> std::result::Result<bool, ViewError> {
    let writer = match query::tags(view, name, None, 1)?.unwrap_or_default().pop() {
        Some(tag) => query::tag_history(view, name, &tag, 1)?
            .pop()
            .map(|change| change.subject),
        None => match browse::manifests(view, name, None, 1)?.pop() {
            Some(digest) => query::manifest(view, name, &digest)?
                .map(|record| event::principal_at(view, record.pushed_at))
                .transpose()?
                .flatten(),
            None => None,
        },
    };
    Ok(writer.is_some_and(|writer| writer.starts_with(event::SNAPSHOT_SUBJECT_PREFIX)))
}

impl Table {
    pub(super) fn by_prefix(&self, name: &RepositoryName) -> Option<Target> {
        let (prefix, rest) = name.as_str().split_once('/')?;
        Target::new(
            self.entries.iter().find(|entry| entry.name == prefix)?,
            rest,
            false,
        )
    }

    /// Returns true if the name lies within an owner's or pusher's pattern, other than `*`. A stranger could publish an
    /// image under that name in a public registry, so only a local repository may serve it.
    pub(super) fn is_reserved(&self, name: &RepositoryName) -> bool {
        self.pushers.best(name).is_some()
    }

    pub(super) fn by_default(&self, name: &RepositoryName) -> Option<Target> {
        if self.is_reserved(name) {
            return None;
        }
        Target::new(
            self.entries
                .iter()
                .find(|entry| entry.settings.is_default)?,
            name.as_str(),
            true,
        )
    }

    /// Returns the upstream whose namespace is `host`, or else one whose URL has that host.
    pub(super) fn serving(&self, host: &str) -> Option<&Arc<Entry>> {
        let has_url = |entry: &&Arc<Entry>| {
            let url = entry
                .settings
                .endpoint
                .as_ref()
                .map(|endpoint| endpoint.url.as_str());
            url.and_then(|url| url.split_once("://"))
                .is_some_and(|(_, own)| own == host)
        };
        let mut entries = self.entries.iter();
        let named = entries
            .clone()
            .find(|entry| entry.settings.namespace == host)
            .or_else(|| entries.clone().find(|entry| entry.host == host));
        named.or_else(|| entries.find(has_url))
    }

    /// Resolves `HOST/REPOSITORY` to an upstream whose URL has that host, and a path with which the repository starts.
    pub(super) fn by_path(&self, host: &str, name: &RepositoryName) -> Option<Target> {
        self.entries.iter().find_map(|entry| {
            let (origin, path) = split_path(&entry.settings.endpoint.as_ref()?.url);
            let rest = name.as_str().strip_prefix(path)?.strip_prefix('/')?;
            Target::new(entry, rest, false).filter(|_| origin.ends_with(&format!("//{host}")))
        })
    }

    /// Resolves a name that starts with a registry host, such as `docker.io/library/nginx`, regardless of the
    /// upstream's own name.
    pub(super) fn by_host_prefix(&self, name: &RepositoryName) -> Option<Target> {
        let (prefix, rest) = name.as_str().split_once('/')?;
        let serves = |entry: &&Arc<Entry>| {
            entry.revision.is_some()
                && oci::host_prefix(entry.namespace()) == canonical_host(prefix)
        };
        Target::new(self.entries.iter().find(serves)?, rest, true)
    }

    pub(super) fn choose(&self, name: &RepositoryName, namespace: Option<&str>) -> Option<Target> {
        let prefixed = self.by_prefix(name);
        let Some(namespace) = namespace else {
            return prefixed.or_else(|| self.by_default(name));
        };
        if let Some(target) = self.by_path(namespace, name) {
            return Some(target);
        }
        let host = canonical_host(namespace);
        let serves = |entry: &Arc<Entry>| entry.host == host;
        let stands_in = self
            .entries
            .first()
            .is_some_and(|entry| entry.revision.is_none());
        // Several upstreams may serve the same host under different spellings. Prefer the upstream whose spelling
        // matches the client's.
        let serving = self
            .entries
            .iter()
            .filter(|entry| entry.revision.is_some() && serves(entry))
            .min_by_key(|entry| !entry.settings.namespace.eq_ignore_ascii_case(namespace));
        match serving {
            // With an upstream in the configuration file, ignore the namespace, as Docker's registry does in proxy
            // mode.
            None if stands_in => prefixed.or_else(|| self.by_default(name)),
            // Docker's containerd image store sends `ns=docker.io` to its `registry-mirrors`. Treat that like a request
            // without a namespace.
            None if host == DOCKER_HUB => prefixed.or_else(|| self.by_default(name)),
            Some(entry)
                if !prefixed
                    .as_ref()
                    .is_some_and(|target| serves(&target.upstream)) =>
            {
                Target::new(entry, name.as_str(), false)
            }
            // The namespace may match no upstream, because containerd also sends this cluster's own host name in `ns`.
            _ => prefixed,
        }
    }
}

impl Cache {
    pub(super) fn table(&self) -> Result<Arc<Table>> {
        self.local.look(|view| {
            let revision = Some(resource::revision(view)?);
            let known = self.table.read().clone();
            let configured = self.configured.get();
            let is_same = Arc::ptr_eq(&known.configured, &configured);
            if known.revision == revision && is_same {
                return Ok(known);
            }
            let mut entries = Vec::from_iter(Option::clone(&configured).map(|one| {
                let same = known.entries.first().filter(|_| is_same).cloned();
                same.unwrap_or_else(|| Entry::with_secret(one.name, one.upstream, None, one.secret))
            }));
            for stored in resource::list::<Upstreams>(view, "", None, usize::MAX)? {
                // Reuse the entry of an unchanged upstream, so that it keeps its connections and tokens.
                let same = known.entries.iter().find(|entry| {
                    entry.revision == Some(stored.revision) && entry.name == stored.name
                });
                entries.push(same.cloned().unwrap_or_else(|| {
                    Entry::new(stored.name, stored.body, Some(stored.revision))
                }));
            }
            let is_plain =
                entries.is_empty() && resource::list::<SetVersions>(view, "", None, 1)?.is_empty();
            let table = Arc::new(Table {
                pushers: if entries.is_empty() {
                    Permissions::default()
                } else {
                    Permissions::of_pushers(view)?
                },
                revision,
                configured,
                entries,
                is_plain,
            });
            *self.table.write() = table.clone();
            Ok(table)
        })
    }

    /// Returns an error if the repository is a cache of an upstream, since clients cannot push to a cache.
    pub fn require_pushable(&self, name: &RepositoryName) -> Result<()> {
        match self.cached_target(name)? {
            Some(target) => Err(ContentError::Denied(format!(
                "{name} is a cache of the upstream {}, and takes no pushes",
                target.upstream.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns the upstream repository that `name` caches, or `None` if `name` is not a cache.
    pub fn cached_target(&self, name: &RepositoryName) -> Result<Option<Target>> {
        match self.table()?.by_prefix(name) {
            Some(target) if !self.local.look(|view| is_pushed(view, name))? => Ok(Some(target)),
            _ => Ok(None),
        }
    }

    /// Returns the upstream repository for the cache repository `local`, as named in a request forwarded by another
    /// node.
    pub(super) fn target(&self, local: &str) -> Result<Option<Target>> {
        Ok(self.table()?.by_prefix(&RepositoryName::parse(local)?))
    }

    /// Updates the upstream's health from a request's `outcome`, and returns the outcome. "Denied" is ignored, because
    /// Docker Hub also responds that way for unknown repositories.
    pub(super) fn observe<T>(&self, entry: &Entry, outcome: Result<T>) -> Result<T> {
        match &outcome {
            Ok(_) | Err(ContentError::NotFound(_)) => *entry.outage.lock() = None,
            Err(ContentError::Denied(_)) => {}
            Err(error) => self.warn(entry, error),
        }
        outcome
    }

    /// Returns true if this node's last request to the upstream has failed.
    pub(super) fn is_failing(&self, entry: &Entry) -> bool {
        entry.outage.lock().is_some()
    }

    /// Reports a failing upstream in `clusterctl health`. This is only a warning, because the cause is usually outside
    /// this cluster.
    pub(super) fn warn(&self, entry: &Entry, error: &ContentError) {
        const ACTION: &str = "fetch from an upstream";
        let mut outage = entry.outage.lock();
        let job = || {
            Job::new(
                &self.work,
                format!("upstream:{}", entry.name),
                ACTION,
                Duration::ZERO,
            )
            .advisory(true)
            .fleeting()
        };
        outage
            .get_or_insert_with(job)
            .progress()
            .stalled(ACTION, &error.to_string());
    }

    pub(super) fn remote(&self, entry: &Entry) -> Result<Arc<Remote>> {
        if let Some(remote) = entry.remote.get() {
            return Ok(remote.clone());
        }
        let endpoint = entry.settings.endpoint.clone().unwrap_or_default();
        let remote = match entry.revision {
            Some(_) => self
                .connector
                .connect_stored(&endpoint, &secret_name(&entry.name))?,
            None => self.connector.connect(&endpoint, &entry.secret)?,
        };
        let remote = remote.for_cache(&own_fingerprint(&self.local)?, entry.namespace_to_send());
        Ok(entry.remote.get_or_init(|| Arc::new(remote)).clone())
    }
}

#[cfg(test)]
mod tests;
