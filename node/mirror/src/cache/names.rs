//! Resolves the repository name in a pull to the local repository or upstream registry that serves it. See decision 65.

use metadata::cached::Cached;
use metadata::event::SNAPSHOT_SUBJECT_PREFIX;
use metadata::view::{MetadataView, ViewError};
use metadata::{imageset, query, resource};
use oci::{DOCKER_HUB, Digest, Reference, RepositoryName, Tag, canonical_host};
use proto::resource::SetOrigin;
use registry::{Caller, Freshness};

use super::upstreams::{Table, is_imported, is_pushed};
use super::{Cache, Target};
use registry::content::Result;

type Read<T> = std::result::Result<T, ViewError>;

/// The part of a repository that a client asks for.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    /// A manifest, by tag or digest.
    Manifest(&'a Reference),
    /// A layer or a configuration.
    Blob(&'a Digest),
    /// The referrers of the manifest with this digest.
    Referrers(&'a Digest),
    /// The tag list.
    Tags,
}

/// A repository that a requested name resolves to. The pull is checked against this repository's grants and pull rules.
#[derive(Clone)]
pub struct Place {
    /// Where the content is stored, or will be cached.
    pub repository: RepositoryName,
    /// The upstream from which missing content is fetched. If `None`, only stored content is served.
    pub upstream: Option<Target>,
    /// True if this place was chosen as a fallback, for example because the client named no registry. An access error
    /// must then not mention the place, since that would reveal that no local repository has the requested name.
    pub is_implied: bool,
}

impl Place {
    fn stored(repository: RepositoryName, is_implied: bool) -> Place {
        Place {
            repository,
            upstream: None,
            is_implied,
        }
    }
}

/// Returns `HOST/REPOSITORY`, inserting `library/` for Docker Hub's official images.
pub(super) fn original(host: &str, name: &RepositoryName) -> String {
    let is_official = host == DOCKER_HUB && !name.as_str().contains('/');
    format!("{host}/{}{name}", if is_official { "library/" } else { "" })
}

/// The import records for one repository of another registry. They name the local repositories into which its images
/// were imported.
#[derive(Default)]
pub(super) struct Imports(Vec<SetOrigin>);

impl Imports {
    pub(super) fn of(view: &dyn MetadataView, original: &str) -> Read<Imports> {
        imageset::origins(view, original).map(Imports)
    }

    fn only_in(mut self, repository: &RepositoryName) -> Imports {
        self.0.retain(|one| one.repository == repository.as_str());
        self
    }

    fn repositories(&self) -> Vec<RepositoryName> {
        let mut names = Vec::from_iter(self.0.iter().map(|one| one.repository.as_str()));
        names.sort_unstable();
        names.dedup();
        names.into_iter().flat_map(RepositoryName::parse).collect()
    }

    /// Returns the local repositories that contain `wanted`. For a manifest, returns at most one.
    pub(super) fn find(
        &self,
        view: &dyn MetadataView,
        wanted: Wanted<'_>,
    ) -> Read<Vec<RepositoryName>> {
        let mut found = Vec::new();
        let digest = match wanted {
            Wanted::Tags => return Ok(self.repositories()),
            Wanted::Blob(digest) => {
                for name in self.repositories() {
                    found.extend(query::linked_blob(view, &name, digest)?.map(|_| name));
                }
                return Ok(found);
            }
            Wanted::Manifest(Reference::Digest(digest)) | Wanted::Referrers(digest) => *digest,
            Wanted::Manifest(Reference::Tag(tag)) => match (self.tag(view, tag)?, tag.attachment())
            {
                // Resolve a signature tag to the repository of the signed image, even if that image has no signature.
                (None, Some((subject, _))) => subject,
                (name, _) => return Ok(Vec::from_iter(name)),
            },
        };
        // Search the repositories that image sets currently use first. A set that moved to another repository leaves a
        // copy of the image behind, with outdated signatures.
        let live = Imports(
            self.0
                .iter()
                .filter(|one| !one.is_dropped)
                .cloned()
                .collect(),
        );
        for name in live.repositories().into_iter().chain(self.repositories()) {
            if query::manifest(view, &name, &digest)?.is_some() {
                return Ok(vec![name]);
            }
        }
        Ok(found)
    }

    /// Returns the repository that serves an imported tag. If several repositories have the tag, those in which the tag
    /// still belongs to an image set are preferred. Among the preferred repositories, the one with the most recently
    /// written tag wins.
    fn tag(&self, view: &dyn MetadataView, tag: &Tag) -> Read<Option<RepositoryName>> {
        let mut candidates = Vec::new();
        // Records written by version 0.4.0 have no tag or digest, so they match every tag.
        let names_tag = |one: &&SetOrigin| one.tag == tag.as_str() || one.digest.is_empty();
        for origin in self.0.iter().filter(names_tag) {
            if let Ok(name) = RepositoryName::parse(&origin.repository)
                && let Some(record) = query::tag(view, &name, tag)?
                && (!origin.is_dropped || record.digest.to_string() == origin.digest)
            {
                candidates.push((!origin.is_dropped, record.index, name));
            }
        }
        Ok(candidates.into_iter().max().map(|(.., name)| name))
    }
}

pub(super) fn is_imported_tag(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> Read<bool> {
    let last = query::tag_history(view, name, tag, 1)?.pop();
    Ok(last.is_some_and(|last| {
        last.digest.is_some() && last.subject.starts_with(SNAPSHOT_SUBJECT_PREFIX)
    }))
}

/// Returns true if `wanted` was imported into a cache repository from a snapshot archive. Such content is served
/// without consulting the upstream.
fn is_from_snapshot(
    view: &dyn MetadataView,
    name: &RepositoryName,
    wanted: Wanted<'_>,
) -> Read<bool> {
    let digest = match wanted {
        Wanted::Blob(_) | Wanted::Tags => return Ok(false),
        Wanted::Manifest(Reference::Digest(digest)) | Wanted::Referrers(digest) => *digest,
        Wanted::Manifest(Reference::Tag(tag)) => match tag.attachment() {
            Some((subject, _)) => subject,
            None => return is_imported_tag(view, name, tag),
        },
    };
    let cached = resource::get::<Cached>(view, &format!("{name}@{digest}"))?;
    Ok(cached.is_none() && query::manifest(view, name, &digest)?.is_some())
}

/// Returns the `Place` that serves `target` through the cache. Returns `None` if the local repository holds pushed
/// images rather than cached or imported images.
pub(super) fn through(
    view: &dyn MetadataView,
    target: Target,
    wanted: Wanted<'_>,
) -> Read<Option<Place>> {
    let name = target.local.clone();
    if is_pushed(view, &name)? && !is_imported(view, &name)? {
        return Ok(None);
    }
    let is_stored = is_from_snapshot(view, &name, wanted)?;
    Ok(Some(Place {
        repository: name,
        is_implied: target.is_default,
        upstream: (!is_stored).then_some(target),
    }))
}

/// The imports and the upstream that a repository name may refer to, regardless of which manifest or blob is requested.
#[derive(Default)]
struct Meaning {
    imports: Imports,
    /// True if the client named no registry and `imports` was looked up under Docker Hub by default.
    is_implied: bool,
    target: Option<Target>,
}

fn leading_host(name: &RepositoryName) -> Option<&str> {
    let first = name.as_str().split_once('/').map(|(first, _)| first);
    first.filter(|first| first.contains(['.', '_']) || *first == "localhost")
}

fn meaning(
    view: &dyn MetadataView,
    table: &Table,
    name: &RepositoryName,
    namespace: Option<&str>,
) -> Read<Meaning> {
    let exists = query::repository_exists(view, name)?;
    let chosen = table.choose(name, namespace);
    let mut meaning = Meaning {
        target: chosen.filter(|target| !(target.is_default && exists)),
        ..Meaning::default()
    };
    if let Some(host) = namespace {
        meaning.imports = Imports::of(view, &original(&canonical_host(host), name))?;
    }
    if !meaning.imports.0.is_empty() {
        return Ok(meaning);
    }
    let named = meaning.target.as_ref().filter(|target| !target.is_default);
    if let Some(host) = leading_host(name) {
        // The name starts with a registry host, which is how podman addresses a mirror. An existing local repository of
        // that name takes precedence, unless an import created it.
        let path = RepositoryName::parse(&name.as_str()[host.len() + 1..]);
        let host = canonical_host(host);
        let imports = match path {
            Ok(path) => Imports::of(view, &original(&host, &path))?,
            Err(_) => Imports::default(),
        };
        if !exists || named.is_some() || imports.repositories().contains(name) {
            meaning.imports = imports;
            if named.is_none() {
                // If images were imported from this host, the host is known to be a separate registry. Do not send the
                // request to the default upstream in that case.
                if meaning.target.is_some() && imageset::is_imported_host(view, &host)? {
                    meaning.target = None;
                }
                meaning.target = table.by_host_prefix(name).or(meaning.target);
            }
        }
    }
    if meaning.imports.0.is_empty() {
        match meaning.target.as_ref().filter(|target| !target.is_default) {
            Some(target) => {
                meaning.imports = Imports::of(view, &target.original())?.only_in(&target.local);
            }
            // Docker sends Docker Hub names to its mirror without a host, so look for images imported from Docker Hub.
            None if namespace.is_none() && !exists => {
                meaning.imports = Imports::of(view, &original(DOCKER_HUB, name))?;
                meaning.is_implied = true;
            }
            None => {}
        }
    }
    Ok(meaning)
}

/// Resolves a name like [`Cache::places`], using only the given `view` of the state.
pub(super) fn places(
    view: &dyn MetadataView,
    table: &Table,
    (name, namespace): (&RepositoryName, Option<&str>),
    wanted: Wanted<'_>,
) -> Read<Vec<Place>> {
    let Meaning {
        imports,
        is_implied,
        target,
    } = meaning(view, table, name, namespace)?;
    let stored = |name| Place::stored(name, is_implied);
    let mut places = Vec::from_iter(imports.find(view, wanted)?.into_iter().map(stored));
    let is_shared = matches!(wanted, Wanted::Blob(_) | Wanted::Tags);
    if let Some(target) = target.filter(|_| is_shared || places.is_empty())
        && let Some(place) = through(view, target, wanted)?
    {
        places.retain(|other| other.repository != place.repository);
        places.push(place);
    }
    if places.is_empty() {
        // Fall back to an imported repository. It gives the most accurate "not found" error, and may have tags that
        // were imported by pattern instead of by an image set.
        places.extend(imports.repositories().into_iter().take(1).map(stored));
    }
    Ok(places)
}

impl Cache {
    /// Returns the places that can serve a pull of `name`. `namespace` is containerd's `ns` parameter. An empty list
    /// means that the repository `name` serves the pull itself.
    ///
    /// A manifest request resolves to one repository. If access to that repository is refused, the request fails. A
    /// request for a blob or a tag list may resolve to several repositories. For a blob, the reason is that images
    /// share layers.
    pub async fn places(
        &self,
        caller: &Caller,
        freshness: Freshness,
        name: &RepositoryName,
        namespace: Option<&str>,
        wanted: Wanted<'_>,
    ) -> Result<Vec<Place>> {
        let find = || {
            let table = self.table()?;
            if table.is_plain {
                return Ok(Vec::new());
            }
            self.local.look(|view| {
                let found = places(view, &table, (name, namespace), wanted)?;
                // If the `ns` parameter names this cluster itself, treat the request as if it had no `ns` parameter.
                if found.is_empty() && namespace.is_some_and(|host| self.own_names.has(host)) {
                    return places(view, &table, (name, None), wanted);
                }
                Ok(found)
            })
        };
        let found = find()?;
        if !found.iter().any(|place| place.is_implied) {
            return Ok(found);
        }
        // Refresh this node's state before using a fallback. The repository may just have been pushed through another
        // node, and must then not be fetched from an upstream.
        self.local.registry.refresh(caller, freshness).await?;
        self.local.registry.refresh_for_absence(caller).await?;
        find()
    }

    /// Returns true if `place` holds the content of `NAMESPACE/NAME`. Returns false if `namespace` was ignored when the
    /// name was resolved. That happens if `namespace` is neither this cluster nor a registry that this cluster mirrors.
    pub fn honours(&self, place: &Place, name: &RepositoryName, namespace: &str) -> Result<bool> {
        let (table, host) = (self.table()?, canonical_host(namespace));
        let serves = |target: &Target| {
            target.upstream.host == host
                || (host == DOCKER_HUB && target.upstream.settings.is_default)
        };
        let is_served = match &place.upstream {
            Some(target) => serves(target),
            None => table
                .by_prefix(&place.repository)
                .as_ref()
                .is_some_and(serves),
        };
        Ok(is_served
            || self.own_names.has(namespace)
            || self.local.look(|view| {
                let imports = Imports::of(view, &original(&host, name))?;
                Ok(imports.repositories().contains(&place.repository))
            })?)
    }

    /// Resolves a name like [`Cache::places`], but reads `view` without catching up with the leader.
    pub fn places_in(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        wanted: Wanted<'_>,
    ) -> Result<Vec<Place>> {
        Ok(places(view, &*self.table()?, (name, None), wanted)?)
    }

    /// Returns the upstream that a pull of this manifest would query, for example to fetch its signatures from there.
    pub fn upstream_of(
        &self,
        name: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<Target>> {
        let table = self.table()?;
        let found = self
            .local
            .look(|view| places(view, &table, (name, None), Wanted::Manifest(reference)))?;
        Ok(found
            .into_iter()
            .find(|place| place.repository == *name)
            .and_then(|place| place.upstream))
    }

    /// Returns the other repositories that may serve a pull of `name`, so that they can be added to a token's scopes.
    pub fn aliases(&self, name: &RepositoryName) -> Result<Vec<RepositoryName>> {
        let table = self.table()?;
        let places = self
            .local
            .look(|view| places(view, &table, (name, None), Wanted::Tags))?;
        let names = places.into_iter().map(|place| place.repository);
        Ok(names.filter(|alias| alias != name).collect())
    }

    /// Returns the upstream that serves a pull of `name`, or `None` if the repository is local. `namespace` is
    /// containerd's `ns` parameter.
    pub async fn resolve(
        &self,
        caller: &Caller,
        freshness: Freshness,
        name: &RepositoryName,
        namespace: Option<&str>,
    ) -> Result<Option<Target>> {
        let places = self.places(caller, freshness, name, namespace, Wanted::Tags);
        Ok(places.await?.into_iter().find_map(|place| place.upstream))
    }

    /// Returns a local repository into which images originally named `name` were imported from a snapshot archive.
    pub fn imported(
        &self,
        name: &RepositoryName,
        namespace: Option<&str>,
    ) -> Result<Option<RepositoryName>> {
        let table = self.table()?;
        let meaning = self
            .local
            .look(|view| meaning(view, &table, name, namespace))?;
        Ok(meaning.imports.repositories().into_iter().next())
    }
}
