//! Whether the names by which clients pull an image of a set lead to that image.

use metadata::difference::resolve;
use metadata::view::{MetadataView, ViewError};
use metadata::{imageset, query};
use oci::{DOCKER_HUB, ImageName, Reference, RepositoryName, host_prefix};
use proto::resource::SetMember;

use super::Cache;
use super::names::{Wanted, is_imported_tag, original, places};
use super::upstreams::Table;
use crate::Result;

/// How well a complete image can be pulled by the name that its set gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Every client gets it, or else none gets another image.
    Clear,
    /// Some clients get another repository, as this says.
    Clash(String),
    /// No client gets it by that name, as this says.
    Shadowed(String),
}

/// A way in which clients ask for an image.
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
    /// With `HOST/REPOSITORY`.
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

    /// Judges a complete member by the resolver that serves pulls.
    pub fn reach(&self, view: &dyn MetadataView, line: &str, member: &SetMember) -> Result<Reach> {
        let (Ok(image), Some((stored, _))) = (ImageName::parse(line), imageset::image_of(member))
        else {
            return Ok(Reach::Clear);
        };
        // A runtime reports a local image by its digest at Docker Hub, and never pulls it so.
        if image.reference.digest().is_some() && !member.is_imported {
            return Ok(Reach::Clear);
        }
        if member.is_imported
            && let Some((tag, digest)) =
                image.reference.tag().zip(imageset::moved_to(view, member)?)
            && !is_imported_tag(view, &stored, tag)?
        {
            return Ok(Reach::Shadowed(format!("its tag was set to {digest} here")));
        }
        let table = self.table()?;
        let (mut is_reached, mut clash) = (false, None);
        for request in self.requests(view, &image)? {
            match request.outcome(view, &table, (&stored, &image.reference))? {
                Outcome::Same => is_reached = true,
                Outcome::Other(other) => {
                    clash.get_or_insert(format!("{} gets {other} by this name", request.clients));
                }
                Outcome::Nothing => {}
            }
        }
        Ok(match clash {
            Some(clash) if is_reached => Reach::Clash(clash),
            Some(clash) => Reach::Shadowed(clash),
            None if is_reached => Reach::Clear,
            None => Reach::Shadowed(format!("only a pull of {stored} gets it")),
        })
    }

    /// The upstream that serves this repository, and its registry.
    pub fn registry_of(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
    ) -> Result<Option<(String, String)>> {
        let Some(target) = self.table()?.by_prefix(repository) else {
            return Ok(None);
        };
        let entry = &target.upstream;
        let named = (entry.name.clone(), entry.settings.namespace.clone());
        Ok(super::names::through(view, target, Wanted::Tags)?.map(|_| named))
    }

    /// The upstream that would serve an image of `host` in this repository as another registry's, and that registry.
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
            entry.settings.namespace != host && !(entry.settings.is_default && host == DOCKER_HUB)
        });
        Ok(other.map(|entry| (entry.name.clone(), entry.settings.namespace.clone())))
    }

    /// The repository that this cluster serves under a member's original name, if that is another image.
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
