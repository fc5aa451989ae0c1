//! Where an image that is named with any registry's host is, or would be, in this cluster.

use std::collections::BTreeMap;

use metadata::imageset::{self, Origins};
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{DOCKER_HUB, ImageName, RepositoryName, host_prefix};
use proto::admin::{Mirror, Mirrors};

use super::upstreams::{Table, is_pushed};
use super::{Cache, Target};
use crate::Result;

/// How clients name this cluster.
#[derive(Clone, Debug, Default)]
pub struct OwnNames {
    /// The scheme and host to recommend.
    pub url: String,
    /// Each with its port, unless that is 443. The members' addresses count too.
    pub hosts: Vec<String>,
}

/// The place of an image.
pub enum Location {
    /// It is pushed or imported.
    Local(RepositoryName),
    /// It is cached.
    Upstream(Target),
    /// This registry has no upstream.
    Unknown(String),
}

impl Location {
    /// `None` if it is unknown.
    pub fn repository(&self) -> Option<&RepositoryName> {
        match self {
            Location::Local(name) => Some(name),
            Location::Upstream(target) => Some(&target.local),
            Location::Unknown(_) => None,
        }
    }
}

fn original(host: &str, name: &RepositoryName) -> String {
    let is_official = host == DOCKER_HUB && !name.as_str().contains('/');
    format!("{host}/{}{name}", if is_official { "library/" } else { "" })
}

fn of_target(view: &dyn MetadataView, target: Target) -> Result<(Location, String)> {
    let original = original(&target.upstream.settings.namespace, &target.remote);
    let is_local = is_pushed(view, &target.local)?;
    Ok((
        if is_local {
            Location::Local(target.local)
        } else {
            Location::Upstream(target)
        },
        original,
    ))
}

impl Cache {
    /// With `HOST/REPOSITORY` at the registry that it comes from, if that has a name. A name without a host is local if
    /// that repository exists, and else Docker Hub's.
    pub fn locate(&self, view: &dyn MetadataView, image: &ImageName) -> Result<(Location, String)> {
        let (table, name) = (self.table()?, &image.repository);
        if let Some(host) = &image.host {
            // The runtime reports a pod's `team/app` as `docker.io/team/app`. The digest proves that it is the same image.
            if let Some(digest) = image.reference.digest().filter(|_| host == DOCKER_HUB) {
                let short = name
                    .as_str()
                    .strip_prefix("library/")
                    .and_then(|short| RepositoryName::parse(short).ok());
                for local in short.into_iter().chain([name.clone()]) {
                    if query::manifest(view, &local, digest)?.is_some() {
                        return Ok((Location::Local(local), original(host, name)));
                    }
                }
            }
            return self.locate_at(view, &table, host, name);
        } else if let Some(target) = table.by_prefix(name) {
            return of_target(view, target);
        } else if query::repository_exists(view, name)? {
            return Ok((Location::Local(name.clone()), original(DOCKER_HUB, name)));
        }
        match (
            self.locate_at(view, &table, DOCKER_HUB, name)?,
            table.by_default(name),
        ) {
            ((Location::Unknown(_), _), Some(target)) => of_target(view, target),
            (found, _) => Ok(found),
        }
    }

    fn locate_at(
        &self,
        view: &dyn MetadataView,
        table: &Table,
        host: &str,
        name: &RepositoryName,
    ) -> Result<(Location, String)> {
        let (original, url) = (original(host, name), format!("://{host}"));
        if let Some(local) = imageset::origin(view, &original)? {
            return Ok((Location::Local(local), original));
        }
        let serving = table
            .entries
            .iter()
            .find(|entry| entry.settings.namespace == host);
        let serving = serving.or_else(|| {
            table.entries.iter().find(|entry| {
                entry
                    .settings
                    .endpoint
                    .as_ref()
                    .is_some_and(|endpoint| endpoint.url.ends_with(&url))
            })
        });
        let location = if let Some(target) =
            serving.and_then(|entry| Target::new(entry, name.as_str(), false))
        {
            of_target(view, target)?.0
        } else if self.own_names.hosts.iter().any(|own| own == host)
            || query::nodes(view)?
                .iter()
                .any(|node| node.http_address == host)
        {
            let is_absent = !query::repository_exists(view, name)?;
            match table
                .by_prefix(name)
                .or_else(|| table.by_default(name).filter(|_| is_absent))
            {
                Some(target) => of_target(view, target)?.0,
                None => Location::Local(name.clone()),
            }
        } else {
            match RepositoryName::parse(&host_prefix(&original)) {
                Ok(local) if query::repository_exists(view, &local)? => Location::Local(local),
                _ => Location::Unknown(host.to_owned()),
            }
        };
        Ok((location, original))
    }

    /// Whether a pull of something that the repository lacks goes to an upstream.
    pub fn may_fetch(&self, name: &RepositoryName) -> Result<bool> {
        let is_absent = !self
            .local
            .look(|view| query::repository_exists(view, name))?;
        Ok(self.cached_target(name)?.is_some()
            || (is_absent && self.table()?.by_default(name).is_some()))
    }

    /// Of an imported set: by containerd's `ns`, or by a name that starts with the host, as podman's mirrors ask.
    pub(super) fn by_original_name(
        &self,
        name: &RepositoryName,
        namespace: Option<&str>,
    ) -> Result<Option<RepositoryName>> {
        let has_host = name
            .as_str()
            .split_once('/')
            .is_some_and(|(first, _)| first.contains(['.', '_']) || first == "localhost");
        if namespace.is_none() && !has_host {
            return Ok(None);
        }
        self.local.look(|view| {
            let by_namespace = namespace
                .map(|host| imageset::origin(view, &original(&host.to_ascii_lowercase(), name)))
                .transpose()?
                .flatten();
            match by_namespace {
                None if has_host && !query::repository_exists(view, name)? => {
                    imageset::origin(view, name.as_str())
                }
                found => Ok(found),
            }
        })
    }

    /// The registries that clients can reach through this cluster.
    pub fn mirrors(&self, view: &dyn MetadataView) -> Result<Mirrors> {
        let mut hosts = BTreeMap::<String, Vec<String>>::new();
        for host in
            resource::select::<Origins, _>(view, None, usize::MAX, |origin| Some(origin.body.host))?
        {
            hosts
                .entry(host)
                .or_insert_with_key(|host| vec![host_prefix(host)]);
        }
        for entry in self
            .table()?
            .entries
            .iter()
            .filter(|entry| oci::is_host(&entry.settings.namespace))
        {
            let prefixes = hosts.entry(entry.settings.namespace.clone()).or_default();
            prefixes.extend(Some(entry.name.clone()).filter(|name| !prefixes.contains(name)));
        }
        Ok(Mirrors {
            url: self.own_names.url.clone(),
            requires_login: resource::is_login_required(view)?,
            mirrors: hosts
                .into_iter()
                .map(|(host, prefixes)| Mirror { host, prefixes })
                .collect(),
        })
    }
}
