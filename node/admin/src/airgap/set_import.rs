//! Imports the image set of a snapshot as a local image set named `SIGNER.SET`.
//!
//! Removed images are found by comparing the snapshot's set with the stored one, so it does not matter which snapshots
//! were imported in between.

use std::collections::{BTreeMap, BTreeSet};

use airgap::{Deletion, Inventory, PrefixMap, Repository, Selection, SetImage, TagEntry};
use metadata::event::SNAPSHOT_SUBJECT_PREFIX;
use metadata::imageset::{self, ImageSets, Members, SetVersions};
use metadata::query::{self, Attachments};
use metadata::resource::{self, Invalid};
use metadata::view::MetadataView;
use mirror::cache::Cache;
use oci::{Digest, Platforms, RepositoryName, Tag, host_prefix};
use proto::resource::{ImageSet, SetMember, SetOrigin};

use super::Snapshots;
use super::verdict::Verdict;
use crate::{AdminError, Result};

pub(super) fn local_name(signer: &str, set: &str) -> String {
    format!("{signer}.{set}").to_lowercase()
}

pub(super) struct SetImport {
    pub(super) name: String,
    body: ImageSet,
    /// The set's members after the import. Includes images that were removed from the set but still exist in this
    /// cluster.
    members: BTreeMap<String, SetMember>,
    /// True if the import changes the stored set, or brings back one of its images.
    pub(super) is_new: bool,
    /// The manifests that each repository must contain after the import.
    pub(super) required: BTreeMap<RepositoryName, BTreeSet<Digest>>,
    pub(super) warnings: BTreeSet<String>,
}

/// The context for importing an image set: the signer, the repositories that it may write to, and the prefix mapping.
pub(super) struct Importer<'a> {
    pub(super) view: &'a dyn MetadataView,
    pub(super) signer: &'a str,
    pub(super) scope: &'a Selection,
    pub(super) map: &'a PrefixMap,
    pub(super) cache: Option<&'a Cache>,
}

fn entry<'r>(
    listed: &'r mut BTreeMap<RepositoryName, Repository>,
    name: &RepositoryName,
) -> &'r mut Repository {
    listed
        .entry(name.clone())
        .or_insert_with(|| Repository::new(name.clone()))
}

impl Importer<'_> {
    /// Plans the import of an image set. Also updates `inventory`, so that it lists every tag of the set, and lists the
    /// images removed from the set as deleted.
    pub(super) fn plan(
        &self,
        inventory: &mut Inventory,
        set: airgap::ImageSet,
    ) -> Result<SetImport> {
        let (view, name) = (
            self.view,
            local_name(self.signer, &inventory.selection.imageset),
        );
        let stored = resource::get::<ImageSets>(view, &name)?.map(|stored| stored.body);
        if stored
            .as_ref()
            .is_some_and(|stored| stored.signer != self.signer)
        {
            return Err(AdminError::Exists(format!("another image set {name}")));
        }
        let body = ImageSet {
            images: set.images.iter().map(|image| image.name.clone()).collect(),
            platforms: set.platforms,
            signer: self.signer.to_owned(),
            ..ImageSet::default()
        };
        resource::put_command::<ImageSets>(&name, body.clone(), None)?;
        let mut import = SetImport {
            is_new: stored.as_ref() != Some(&body),
            name,
            body,
            members: BTreeMap::new(),
            required: BTreeMap::new(),
            warnings: BTreeSet::new(),
        };
        let mut listed = BTreeMap::from_iter(
            std::mem::take(&mut inventory.repositories)
                .into_iter()
                .map(|one| (one.name.clone(), one)),
        );
        let mut tags = BTreeSet::from_iter(listed.values().flat_map(|one| {
            one.tags
                .iter()
                .map(|tag| (one.name.clone(), tag.name.clone()))
        }));
        for image in &set.images {
            self.add(image, &mut import)?;
            let repository = entry(&mut listed, &image.repository);
            if let Some(tag) = image
                .tag
                .clone()
                .filter(|tag| tags.insert((image.repository.clone(), tag.clone())))
                && !self.has_moved_on(&import.name, image, &tag)?
            {
                repository.tags.push(TagEntry {
                    name: tag,
                    digest: image.digest,
                    from: None,
                });
            }
        }
        self.drop_former(&mut import, &mut listed, &tags)?;
        for repository in listed.values_mut() {
            repository.tags.sort_by(|a, b| a.name.cmp(&b.name));
            repository.deleted.sort_by(|a, b| a.name.cmp(&b.name));
            repository.deleted.dedup_by(|a, b| a.name == b.name);
        }
        inventory.repositories = listed.into_values().collect();
        Ok(import)
    }

    /// Returns true if this image set already imported the tag with this digest, and a later import by the same signer
    /// moved the tag to another digest. In that case, a delta that does not list the tag must not change the tag.
    fn has_moved_on(&self, set: &str, image: &SetImage, tag: &Tag) -> Result<bool> {
        let member = resource::get::<Members>(self.view, &imageset::member_name(set, &image.name))?;
        let last =
            query::tag_history(self.view, &self.map.apply(&image.repository)?, tag, 1)?.pop();
        let subject = format!("{SNAPSHOT_SUBJECT_PREFIX}{}", self.signer);
        Ok(
            member.is_some_and(|member| member.body.digest == image.digest.to_string())
                && last.is_some_and(|last| {
                    last.subject == subject
                        && last.digest.is_some_and(|digest| digest != image.digest)
                }),
        )
    }

    fn add(&self, image: &SetImage, import: &mut SetImport) -> Result<()> {
        let repository = self.map.apply(&image.repository)?;
        self.require_own_registry(&import.name, image, &repository)?;
        let platforms =
            Platforms::parse(&import.body.platforms).map_err(|error| Invalid(error.to_string()))?;
        let required = import.required.entry(repository.clone()).or_default();
        required.insert(image.digest);
        // If the image was deleted from this cluster, importing the same snapshot again restores it.
        import.is_new |= query::manifest(self.view, &repository, &image.digest)?.is_none();
        required.extend(imageset::lacking(
            self.view,
            &repository,
            image.digest,
            &platforms,
        )?);
        let original = image
            .original
            .as_ref()
            .map(|original| self.claim(original, image, &repository, import))
            .transpose()?;
        let member = SetMember {
            repository: repository.to_string(),
            tag: image.tag.as_ref().map(Tag::to_string).unwrap_or_default(),
            digest: image.digest.to_string(),
            original: original.flatten().unwrap_or_default(),
            is_imported: true,
            ..SetMember::default()
        };
        import.members.insert(image.name.clone(), member);
        Ok(())
    }

    /// Fails if a new image would be stored under a local upstream that mirrors a different registry. The same upstream
    /// name can mean different registries at the source and here.
    fn require_own_registry(
        &self,
        set: &str,
        image: &SetImage,
        repository: &RepositoryName,
    ) -> Result<()> {
        let host = image
            .original
            .as_ref()
            .and_then(|name| name.split('/').next());
        let Some((cache, host)) = self.cache.zip(host) else {
            return Ok(());
        };
        let member = resource::get::<Members>(self.view, &imageset::member_name(set, &image.name))?;
        match cache.mistaken_for(repository, host)? {
            Some((upstream, registry)) if member.is_none() => {
                Err(AdminError::Precondition(format!(
                    "{} would be stored in {repository}, where the upstream {upstream} would \
                     serve it as an image of {registry}; import the snapshot with --map \
                     {upstream}={}",
                    image.name,
                    host_prefix(host)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the upstream name under which the image may be served, or `None` if the signing key's scope does not
    /// cover that name. This stops a restricted key from taking over a name such as `docker.io/library/nginx`.
    fn claim(
        &self,
        original: &str,
        image: &SetImage,
        repository: &RepositoryName,
        import: &mut SetImport,
    ) -> Result<Option<String>> {
        let (prefixed, host) = (
            host_prefix(original),
            original.split('/').next().unwrap_or_default(),
        );
        let may_write = RepositoryName::parse(&prefixed)
            .map_or(self.scope.repositories.is_empty(), |name| {
                self.scope.has_repository(&name)
            });
        if !may_write {
            import.warnings.insert(format!("images of {host} are not served under their original names, because snapshots signed by the key {} may not write {}/*", self.signer, host_prefix(host)));
            return Ok(None);
        }
        let is_rival = |other: &&SetOrigin| {
            image
                .tag
                .as_ref()
                .is_some_and(|tag| tag.as_str() == other.tag)
                && !other.is_dropped
                && other.repository != repository.as_str()
                && other.digest != image.digest.to_string()
        };
        if let Some(other) = imageset::origins(self.view, original)?
            .iter()
            .find(is_rival)
        {
            import.warnings.insert(format!(
                "the snapshot has an image named {original}:{}, but that name already refers to \
                 another image in {}; pulls of that name get whichever of the two images was \
                 imported last",
                other.tag, other.repository
            ));
        }
        Ok(Some(original.to_owned()))
    }

    fn drop_former(
        &self,
        import: &mut SetImport,
        listed: &mut BTreeMap<RepositoryName, Repository>,
        tags: &BTreeSet<(RepositoryName, Tag)>,
    ) -> Result<()> {
        let key =
            |member: &SetMember| format!("~{}:{}@{}", member.repository, member.tag, member.digest);
        let current = BTreeSet::from_iter(import.members.values().map(key));
        let (mut same, mut dropped) = (
            0,
            BTreeMap::<RepositoryName, Vec<(Option<Tag>, Digest)>>::new(),
        );
        for member in imageset::members(self.view, &import.name)? {
            same += usize::from(import.members.get(&member.name) == Some(&member.body));
            if let Some((name, digest)) =
                imageset::image_of(&member.body).filter(|_| !current.contains(&key(&member.body)))
                && query::manifest(self.view, &name, &digest)?.is_some()
            {
                dropped
                    .entry(name)
                    .or_default()
                    .push((Tag::parse(&member.body.tag).ok(), digest));
                import.members.insert(
                    key(&member.body),
                    SetMember {
                        is_dropped: true,
                        ..member.body
                    },
                );
            }
        }
        import.is_new |= same != import.body.images.len();
        self.list_deletions(import, dropped, listed, tags)
    }

    fn list_deletions(
        &self,
        import: &SetImport,
        dropped: BTreeMap<RepositoryName, Vec<(Option<Tag>, Digest)>>,
        listed: &mut BTreeMap<RepositoryName, Repository>,
        tags: &BTreeSet<(RepositoryName, Tag)>,
    ) -> Result<()> {
        for (name, images) in dropped {
            let Some(source) = self
                .map
                .origins(&name)
                .into_iter()
                .max_by_key(|source| listed.contains_key(source))
                .filter(|_| self.scope.has_repository(&name))
            else {
                continue;
            };
            let closure = |roots: Vec<Digest>| {
                query::closure(self.view, &name, roots, Attachments::ALL, usize::MAX)
            };
            let staying = closure(
                import
                    .required
                    .get(&name)
                    .into_iter()
                    .flatten()
                    .copied()
                    .collect(),
            )?;
            let staying =
                BTreeSet::from_iter(staying.manifests.into_iter().map(|(digest, ..)| digest));
            let leaving = closure(images.iter().map(|(_, digest)| *digest).collect())?;
            let repository = entry(listed, &source);
            repository.removed.get_or_insert_default().extend(
                leaving
                    .manifests
                    .iter()
                    .map(|(digest, ..)| *digest)
                    .filter(|digest| !staying.contains(digest)),
            );
            let attached = leaving
                .tags
                .into_iter()
                .filter(|(_, digest)| !staying.contains(digest));
            for (tag, from) in images
                .into_iter()
                .filter_map(|(tag, digest)| Some((tag?, digest)))
                .chain(attached)
            {
                if !tags.contains(&(source.clone(), tag.clone()))
                    && query::tag(self.view, &name, &tag)?
                        .is_some_and(|record| record.digest == from)
                {
                    repository.deleted.push(Deletion { name: tag, from });
                }
            }
        }
        Ok(())
    }
}

impl Snapshots {
    /// Adds the set's new members before the import's tags are committed. The commit may still fail, so the previous
    /// members stay protected from deletion. The exception is a member whose tag is being pruned.
    pub(super) async fn stage_set(&self, import: &SetImport, verdict: &Verdict) -> Result<()> {
        let subject = verdict.subject();
        if self
            .admin
            .look(|view| Ok(resource::get::<SetVersions>(view, &import.name)?))?
            .is_none()
        {
            self.put_set(import, &subject).await?;
        }
        let pruned = verdict
            .tags
            .iter()
            .filter(|change| change.wanted.is_none() && change.is_applied);
        let pruned = BTreeSet::from_iter(
            pruned.map(|change| (change.repository.as_str(), change.tag.as_str())),
        );
        self.change_set(import, &subject, |image, before| match before {
            Some(member) => Some(SetMember {
                is_dropped: member.is_dropped
                    || pruned.contains(&(&member.repository, &member.tag)),
                ..member.clone()
            }),
            None => import.members.get(image).cloned(),
        })
        .await
    }

    /// Stores the final members of the set, after the import's tags have been committed.
    pub(super) async fn store_set(&self, import: &SetImport, subject: &str) -> Result<()> {
        self.change_set(import, subject, |image, _| {
            import.members.get(image).cloned()
        })
        .await?;
        self.put_set(import, subject).await
    }

    async fn change_set(
        &self,
        import: &SetImport,
        subject: &str,
        update: impl Fn(&str, Option<&SetMember>) -> Option<SetMember>,
    ) -> Result<()> {
        let local = self.local(subject.to_owned());
        let mut images = Vec::from_iter(import.members.keys().cloned());
        let former = self
            .admin
            .look(|view| Ok(imageset::members(view, &import.name)?))?;
        images.extend(
            former
                .into_iter()
                .map(|member| member.name)
                .filter(|image| !import.members.contains_key(image)),
        );
        Ok(
            mirror::cache::change_members(&local, &import.name, &images, |_, image, before| {
                Ok(update(image, before))
            })
            .await?,
        )
    }

    /// Writes the image set resource. Every write makes the leader check the set's images again.
    async fn put_set(&self, import: &SetImport, subject: &str) -> Result<()> {
        let revision = self
            .admin
            .propose(
                resource::put::<ImageSets>(&import.name, import.body.clone(), None)?,
                subject,
            )
            .await?;
        Ok(self
            .admin
            .log
            .wait_applied(revision, crate::deadline())
            .await
            .map(drop)?)
    }
}
