//! The one resolver: which repository, or which upstream, a client's name means. See decision 65.

use metadata::event::SNAPSHOT_SUBJECT_PREFIX;
use metadata::view::{MetadataView, ViewError};
use metadata::{imageset, query, resource};
use oci::{DOCKER_HUB, Digest, Reference, RepositoryName, Tag};
use proto::resource::SetOrigin;
use registry::{Caller, Freshness};

use super::upstreams::{Cached, Table, is_imported, is_pushed};
use super::{Cache, Target};
use crate::Result;

type Read<T> = std::result::Result<T, ViewError>;

/// The part of a repository that a client asks for.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    /// By tag or digest.
    Manifest(&'a Reference),
    /// A layer or a configuration.
    Blob(&'a Digest),
    /// Of this subject.
    Referrers(&'a Digest),
    /// The tag list.
    Tags,
}

/// A repository that serves a pull. Its grants and pull rules apply.
#[derive(Clone)]
pub struct Place {
    /// Where the content is stored, or will be cached.
    pub repository: RepositoryName,
    /// Fills the repository. `None`: only what is stored is served.
    pub upstream: Option<Target>,
    /// The client named no registry, so a refusal must not show that its name is not local.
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

/// `HOST/REPOSITORY`, with Docker Hub's `library/`.
pub(super) fn original(host: &str, name: &RepositoryName) -> String {
    let is_official = host == DOCKER_HUB && !name.as_str().contains('/');
    format!("{host}/{}{name}", if is_official { "library/" } else { "" })
}

/// The names that imported sets have added to one repository of another registry.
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

    /// The repositories that have what is wanted. A manifest has at most one.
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
                // Signatures are where their image is, also when it has none.
                (None, Some((subject, _))) => subject,
                (name, _) => return Ok(Vec::from_iter(name)),
            },
        };
        // A set that has moved to another repository leaves the same image behind, with its old signatures.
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

    /// Of several repositories, that of a current member wins, and then the one whose tag was set last.
    fn tag(&self, view: &dyn MetadataView, tag: &Tag) -> Read<Option<RepositoryName>> {
        let mut candidates = Vec::new();
        // Version 0.4.0 recorded only the repository.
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

/// Whether a snapshot has put this into a cache's repository, so that the upstream has no say in it.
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

/// The place of an upstream's repository. `None` if somebody has pushed to it.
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

/// What a name means before the wanted part is known.
#[derive(Default)]
struct Meaning {
    imports: Imports,
    /// The imports are Docker Hub's, which the client has not named.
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
        meaning.imports = Imports::of(view, &original(&host.to_ascii_lowercase(), name))?;
    }
    if !meaning.imports.0.is_empty() {
        return Ok(meaning);
    }
    let named = meaning.target.as_ref().filter(|target| !target.is_default);
    if let Some(host) = leading_host(name) {
        // As podman's mirrors ask. A local repository wins unless imports have brought it.
        let imports = Imports::of(view, name.as_str())?;
        if !exists || named.is_some() || imports.repositories().contains(name) {
            meaning.imports = imports;
            if named.is_none() {
                // The default upstream must not answer for a registry that is known to be another.
                if meaning.target.is_some() && imageset::is_imported_host(view, host)? {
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
            // As Docker asks its mirror.
            None if namespace.is_none() && !exists => {
                meaning.imports = Imports::of(view, &original(DOCKER_HUB, name))?;
                meaning.is_implied = true;
            }
            None => {}
        }
    }
    Ok(meaning)
}

/// [`Cache::places`] in one state.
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
        // It says best why something is absent, and may have tags that a pattern has brought.
        places.extend(imports.repositories().into_iter().take(1).map(stored));
    }
    Ok(places)
}

impl Cache {
    /// Where a pull of `name` is served from, with containerd's `ns`. Empty: from the repository of that name.
    ///
    /// A manifest has one place, whose refusal is final. Images share layers, so a blob may have several, as has a tag list.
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
            self.local
                .look(|view| places(view, &table, (name, namespace), wanted))
        };
        let found = find()?;
        if !found.iter().any(|place| place.is_implied) {
            return Ok(found);
        }
        // A repository that was just pushed through another node must not be fetched from outside.
        self.local.registry.refresh(caller, freshness).await?;
        self.local.registry.refresh_for_absence(caller).await?;
        find()
    }

    /// [`Cache::places`] by what this node has applied.
    pub fn places_in(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        wanted: Wanted<'_>,
    ) -> Result<Vec<Place>> {
        Ok(places(view, &*self.table()?, (name, None), wanted)?)
    }

    /// The upstream that a pull from this repository would ask, as for signatures.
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

    /// The other repositories from which a pull of `name` may be served, for a token's scopes.
    pub fn aliases(&self, name: &RepositoryName) -> Result<Vec<RepositoryName>> {
        let table = self.table()?;
        let places = self
            .local
            .look(|view| places(view, &table, (name, None), Wanted::Tags))?;
        let names = places.into_iter().map(|place| place.repository);
        Ok(names.filter(|alias| alias != name).collect())
    }

    /// The upstream that serves a pull of `name`, with containerd's `ns`. `None`: the repository is local.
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

    /// A repository in which a snapshot has stored what a client pulls by its original name.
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

    /// The cache under which a pull of `name` may be served.
    pub fn default_alias(&self, name: &RepositoryName) -> Result<Option<RepositoryName>> {
        let target = self.table()?.choose(name, None);
        Ok(target
            .map(|target| target.local)
            .filter(|alias| alias != name))
    }
}
