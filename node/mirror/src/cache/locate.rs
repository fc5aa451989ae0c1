//! Maps a full image name, such as `docker.io/library/nginx`, to the repository in this cluster that stores or would
//! cache it.

use std::collections::{BTreeMap, BTreeSet};

use metadata::imageset::{self, Origins};
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{DOCKER_HUB, ImageName, RepositoryName, host_prefix};
use proto::admin::{Mirror, Mirrors};
use proto::resource::{SetMember, SetOrigin};

use super::names::{Imports, Place, Wanted, original, places, through};
use super::upstreams::Table;
use super::{Cache, Target};
use registry::content::Result;

/// The location of an image in this cluster.
pub enum Location {
    /// The image is in this local repository, to which it was pushed or imported.
    Local(RepositoryName),
    /// The image is pulled from an upstream registry through the cache.
    Upstream(Target),
    /// No upstream is configured for the image's registry. Holds that registry's host.
    Unknown(String),
}

impl Location {
    /// Returns the local repository for the image, or `None` if no upstream is configured for its registry.
    pub fn repository(&self) -> Option<&RepositoryName> {
        match self {
            Location::Local(name) => Some(name),
            Location::Upstream(target) => Some(&target.local),
            Location::Unknown(_) => None,
        }
    }
}

fn of_target(view: &dyn MetadataView, target: Target, image: &ImageName) -> Result<Location> {
    let name = target.local.clone();
    let place = through(view, target, Wanted::Manifest(&image.reference))?;
    let upstream = place.and_then(|place| place.upstream);
    Ok(upstream.map_or(Location::Local(name), Location::Upstream))
}

/// Returns the repository into which the image was imported under the original name `original`, if any.
fn imported(
    view: &dyn MetadataView,
    original: &str,
    image: &ImageName,
) -> Result<Option<Location>> {
    let mut found = Imports::of(view, original)?.find(view, Wanted::Manifest(&image.reference))?;
    Ok(found.pop().map(Location::Local))
}

/// Copies Docker Hub's entry in `mirrors` to each of Docker Hub's other host names. Clients look up their mirror
/// configuration by the host name exactly as the image's name spells it.
fn add_hub_aliases(mirrors: &mut BTreeMap<String, Mirror>) {
    let Some(hub) = mirrors.get(DOCKER_HUB).cloned() else {
        return;
    };
    for host in oci::HUB_ALIASES.map(str::to_owned) {
        let alias = Mirror {
            host: host.clone(),
            ..hub.clone()
        };
        mirrors.insert(host, alias);
    }
}

impl Cache {
    /// Returns an image's location in this cluster and its original `HOST/REPOSITORY` name, if known. A name without a
    /// host refers to the local repository if that exists, and to Docker Hub otherwise.
    pub fn locate(&self, view: &dyn MetadataView, image: &ImageName) -> Result<(Location, String)> {
        self.locate_line(view, image, None)
    }

    /// Like [`Cache::locate`], but for an entry of an image set. An entry without a host can mean a local repository or
    /// Docker Hub. After the entry has been resolved once, it always resolves to the same one of the two.
    pub fn locate_line(
        &self,
        view: &dyn MetadataView,
        image: &ImageName,
        member: Option<&SetMember>,
    ) -> Result<(Location, String)> {
        let (table, name) = (self.table()?, &image.repository);
        if let Some(host) = &image.host {
            let location = self.locate_at(view, &table, host, image)?;
            return Ok((location, original(host, name)));
        } else if let Some(target) = table.by_prefix(name) {
            let original = target.original();
            return Ok((of_target(view, target, image)?, original));
        }
        let is_local = match member.filter(|one| !one.digest.is_empty() || !one.fetching.is_empty())
        {
            Some(member) => member.repository == name.as_str(),
            None => table.is_reserved(name) || query::repository_exists(view, name)?,
        };
        let location = if is_local {
            Location::Local(name.clone())
        } else {
            self.locate_at(view, &table, DOCKER_HUB, image)?
        };
        match (location, table.by_default(name)) {
            (Location::Unknown(_), Some(target)) => {
                let original = target.original();
                Ok((of_target(view, target, image)?, original))
            }
            (location, _) => Ok((location, original(DOCKER_HUB, name))),
        }
    }

    fn locate_at(
        &self,
        view: &dyn MetadataView,
        table: &Table,
        host: &str,
        image: &ImageName,
    ) -> Result<Location> {
        let name = &image.repository;
        // Container runtimes report the image `team/app` as `docker.io/team/app`, so look in the local repository too.
        // A matching digest proves that it is the same image.
        if let Some(digest) = image.reference.digest().filter(|_| host == DOCKER_HUB) {
            let short = name.as_str().strip_prefix("library/");
            let short = short.and_then(|short| RepositoryName::parse(short).ok());
            for local in short.into_iter().chain([name.clone()]) {
                if query::manifest(view, &local, digest)?.is_some() {
                    return Ok(Location::Local(local));
                }
            }
        }
        let original = original(host, name);
        let serving = table.serving(host);
        if let Some(location) = imported(view, &original, image)? {
            return Ok(location);
        } else if let Some(target) =
            (table.by_path(host, name)).or_else(|| Target::new(serving?, name.as_str(), false))
        {
            return of_target(view, target, image);
        } else if self.is_own_host(view, host)? {
            let place = places(
                view,
                table,
                (name, None),
                Wanted::Manifest(&image.reference),
            )?
            .pop();
            return Ok(match place {
                Some(Place {
                    upstream: Some(target),
                    ..
                }) => Location::Upstream(target),
                place => {
                    Location::Local(place.map_or_else(|| name.clone(), |place| place.repository))
                }
            });
        }
        let by_host = RepositoryName::parse(&host_prefix(&original)).ok();
        for local in imageset::origin(view, &original)?
            .into_iter()
            .chain(by_host)
        {
            if query::repository_exists(view, &local)? {
                return Ok(Location::Local(local));
            }
        }
        Ok(Location::Unknown(host.to_owned()))
    }

    /// Returns the registries that clients can reach through this cluster.
    pub fn mirrors(&self, view: &dyn MetadataView) -> Result<Mirrors> {
        let mut imported = BTreeMap::<String, BTreeSet<String>>::new();
        for origin in resource::list::<Origins>(view, "", None, usize::MAX)? {
            // Build the pattern that matches the imported repository. Use a wildcard only if the repository is under
            // its host's own prefix. Any other repository is listed by name, because a wildcard would also cover
            // unrelated repositories that must stay private.
            let SetOrigin {
                host, repository, ..
            } = origin.body;
            let prefix = format!("{}/", host_prefix(&host));
            let pattern = if repository.starts_with(&prefix) {
                prefix + "*"
            } else {
                repository
            };
            imported.entry(host).or_default().insert(pattern);
        }
        let mut mirrors = BTreeMap::from_iter(imported.into_iter().map(|(host, patterns)| {
            let mirror = Mirror {
                host: host.clone(),
                prefixes: vec![host_prefix(&host)],
                repositories: Vec::from_iter(patterns),
                lacks_default: false,
            };
            (host, mirror)
        }));
        // Give each host a single prefix. If a host had two prefixes, a client that is refused under the first prefix
        // would retry under the second.
        let table = self.table()?;
        let mut omitted_upstreams = Vec::new();
        for entry in &table.entries {
            if !oci::is_host(entry.namespace()) {
                omitted_upstreams.push(entry.name.clone());
                continue;
            }
            let host = &entry.namespace().to_owned();
            let mirror = mirrors.entry(host.clone()).or_insert_with(|| Mirror {
                host: host.clone(),
                ..Mirror::default()
            });
            // Prefer the prefix derived from the host name, because it also resolves images that are imported later.
            let first = if entry.revision.is_some() {
                host_prefix(host)
            } else {
                entry.name.clone()
            };
            if !mirror.prefixes.contains(&first) {
                mirror.prefixes.push(first);
            }
            let prefix = format!("{}/", entry.name);
            mirror
                .repositories
                .retain(|pattern| !pattern.starts_with(&prefix));
            mirror.repositories.push(prefix + "*");
            mirror.lacks_default = !table.entries.iter().any(|entry| entry.settings.is_default);
        }
        add_hub_aliases(&mut mirrors);
        Ok(Mirrors {
            url: self.own_names.url.clone(),
            requires_login: resource::is_login_required(view)?,
            mirrors: mirrors.into_values().collect(),
            has_pull_rules: false,
            omitted_upstreams,
        })
    }
}
