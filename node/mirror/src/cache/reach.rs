//! Checks that clients which pull an image by the name listed in its image set actually receive that image.

use metadata::difference::resolve;
use metadata::view::{MetadataView, ViewError};
use metadata::{imageset, query};
use oci::{DOCKER_HUB, ImageName, Reference, RepositoryName, host_prefix};
use proto::resource::SetMember;

use super::Cache;
use super::names::{Wanted, is_imported_tag, original, places};
use super::upstreams::Table;
use registry::content::Result;

/// The result of checking whether a fully stored image can be pulled by the name listed in its image set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reach {
    /// No client receives a different image under this name.
    Clear,
    /// Some clients receive the image, but others are served from another repository. Holds an explanation.
    Clash(String),
    /// No client receives the image under this name. Holds an explanation.
    Shadowed(String),
}

/// The repository name and `ns` parameter that one kind of client sends when it pulls an image.
struct Request {
    clients: &'static str,
    name: RepositoryName,
    namespace: Option<String>,
}

enum Outcome {
    Same,
    Other(RepositoryName),
    Nothing,
}

impl Request {
    /// Returns the request that containerd sends for `original`, which has the form `HOST/REPOSITORY`.
    fn of_containerd(original: &str) -> Option<Request> {
        let (host, name) = original.split_once('/')?;
        Some(Request {
            clients: "containerd",
            name: RepositoryName::parse(name).ok()?,
            namespace: Some(host.to_owned()),
        })
    }

    fn plain(clients: &'static str, name: &str) -> Option<Request> {
        Some(Request {
            clients,
            name: RepositoryName::parse(name).ok()?,
            namespace: None,
        })
    }

    fn outcome(
        &self,
        view: &dyn MetadataView,
        table: &Table,
        (stored, reference): (&RepositoryName, &Reference),
    ) -> std::result::Result<Outcome, ViewError> {
        let asked = (&self.name, self.namespace.as_deref());
        let place = places(view, table, asked, Wanted::Manifest(reference))?.pop();
        let name = place.map_or_else(|| self.name.clone(), |place| place.repository);
        Ok(if name == *stored {
            Outcome::Same
        } else if !query::repository_exists(view, &name)? {
            Outcome::Nothing
        } else if resolve(view, &name, reference)? == resolve(view, stored, reference)? {
            Outcome::Same
        } else {
            Outcome::Other(name)
        })
    }
}

impl Cache {
    fn requests(&self, view: &dyn MetadataView, image: &ImageName) -> Result<Vec<Request>> {
        let name = image.repository.as_str();
        let host = image.host.as_deref().unwrap_or(DOCKER_HUB);
        let original = original(host, &image.repository);
        let mut requests = vec![Request::of_containerd(&original)];
        if image.host.is_none() || self.is_own_host(view, host)? {
            requests.push(Request::plain("a pull from this registry", name));
        } else {
            requests.push(Request::plain("podman", &host_prefix(&original)));
        }
        if let Some(path) = original.strip_prefix("docker.io/") {
            requests.push(Request::plain("Docker", path));
        }
        Ok(requests.into_iter().flatten().collect())
    }

    /// Checks whether pulls of the name `line` resolve to `member`, a fully stored image of an image set.
    pub fn reach(&self, view: &dyn MetadataView, line: &str, member: &SetMember) -> Result<Reach> {
        let (Ok(image), Some((stored, _))) = (ImageName::parse(line), imageset::image_of(member))
        else {
            return Ok(Reach::Clear);
        };
        // Container runtimes report a local image as a digest under `docker.io`, but never pull it by that name, so
        // there is nothing to check.
        if image.reference.digest().is_some() && !member.is_imported {
            return Ok(Reach::Clear);
        }
        if member.is_imported
            && let Some((tag, digest)) =
                image.reference.tag().zip(imageset::moved_to(view, member)?)
            && !is_imported_tag(view, &stored, tag)?
        {
            return Ok(Reach::Shadowed(format!(
                "the image's tag was changed to {digest} in this cluster after the import"
            )));
        }
        let table = self.table()?;
        let (mut is_reached, mut clash) = (false, None);
        for request in self.requests(view, &image)? {
            match request.outcome(view, &table, (&stored, &image.reference))? {
                Outcome::Same => is_reached = true,
                Outcome::Other(other) => {
                    clash.get_or_insert(format!(
                        "{} gets the repository {other} under this name, instead of the set's \
                         image",
                        request.clients
                    ));
                }
                Outcome::Nothing => {}
            }
        }
        Ok(match clash {
            Some(clash) if is_reached => Reach::Clash(clash),
            Some(clash) => Reach::Shadowed(clash),
            None if is_reached => Reach::Clear,
            None => Reach::Shadowed(format!(
                "the image can only be pulled as {stored}, and not under the name that the set \
                 lists"
            )),
        })
    }

    /// Returns the name and registry host of the upstream that serves `repository`.
    pub fn registry_of(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
    ) -> Result<Option<(String, String)>> {
        let Some(target) = self.table()?.by_prefix(repository) else {
            return Ok(None);
        };
        let entry = &target.upstream;
        let named = (entry.name.clone(), entry.namespace().to_owned());
        Ok(super::names::through(view, target, Wanted::Tags)?.map(|_| named))
    }

    /// Checks whether storing an image from `host` in `repository` would put it into the cache of a different registry.
    /// If so, returns that upstream's name and registry host.
    pub fn mistaken_for(
        &self,
        repository: &RepositoryName,
        host: &str,
    ) -> Result<Option<(String, String)>> {
        let upstream = self
            .table()?
            .by_prefix(repository)
            .map(|target| target.upstream);
        let other = upstream.filter(|entry| {
            entry.host != oci::canonical_host(host)
                && !(entry.settings.is_default && host == DOCKER_HUB)
        });
        Ok(other.map(|entry| (entry.name.clone(), entry.settings.namespace.clone())))
    }

    /// Returns the repository that serves a different image under `member`'s original name, if there is one.
    pub fn rival(
        &self,
        view: &dyn MetadataView,
        member: &SetMember,
    ) -> Result<Option<RepositoryName>> {
        let (Some(request), Some((stored, _)), Ok(reference)) = (
            Request::of_containerd(&member.original),
            imageset::image_of(member),
            Reference::parse(&member.tag),
        ) else {
            return Ok(None);
        };
        Ok(
            match request.outcome(view, &*self.table()?, (&stored, &reference))? {
                Outcome::Other(other) => Some(other),
                Outcome::Same | Outcome::Nothing => None,
            },
        )
    }
}
