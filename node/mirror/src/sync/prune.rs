//! Pruning: deletes images that a sync rule has pulled once the source has deleted them. Pruned images can be restored
//! like any other deleted image.

use std::collections::{BTreeMap, HashSet};

use metadata::command::{Command, DeleteManifest, DeleteTag, ExpireTags, Precondition};
use metadata::event::{self, Event};
use metadata::keep::Deleter;
use metadata::query::{self, browse};
use metadata::response::Rejection;
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::SyncRun;

use super::run::{fail, tolerate};
use super::worker::Worker;
use crate::copy::Copier;
use crate::rule_scope;
use registry::content::{ContentError, Destination as _, Result, Source as _, optional};

pub(super) const DELETES: [&str; 3] = ["tag.delete", "manifest.delete", "manifest.collect"];

fn only_here() -> ContentError {
    ContentError::Invalid("the source no longer has it, so a run would prune it".to_owned())
}

impl Worker {
    /// Deletes the rule's tags and referrers that the source no longer has. This is the last step of a full sync.
    pub(super) async fn prune(&self, copier: &Copier<'_>, run: &mut SyncRun) -> Result<()> {
        for name in self.local.repositories().await? {
            let unlisted = self.unlisted_tags(copier, &name).await;
            for tag in tolerate(run, name.as_str(), unlisted)?.unwrap_or_default() {
                if run.copied_tags + run.unchanged_tags == 0
                    && !copier.only_compares
                    && !self.has_cache_as_source(copier, &name).await?
                {
                    let reason = "the source has no tag of this rule, as if it had lost its data; delete the tags here if that is intended";
                    fail(
                        run,
                        "nothing was pruned",
                        &ContentError::Invalid(reason.to_owned()),
                    );
                    return Ok(());
                }
                let pruned = self.prune_tag(copier, &name, &tag).await;
                run.pruned_tags +=
                    u64::from(tolerate(run, &format!("{name}:{tag}"), pruned)? == Some(true));
            }
            let withdrawn = self.unlisted_referrers(copier, &name).await;
            for digest in tolerate(run, name.as_str(), withdrawn)?.unwrap_or_default() {
                let pruned = self.prune_manifest(copier, name.clone(), digest).await;
                tolerate(run, &format!("{name}@{digest}"), pruned)?;
            }
        }
        Ok(())
    }

    /// Returns true if the source of the repository `name` is a pull-through cache. A cache without tags has not
    /// necessarily lost data.
    async fn has_cache_as_source(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
    ) -> Result<bool> {
        for from in self.sources_of(name) {
            if copier.source.is_cache(&from).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn follow_delete(
        &self,
        copier: &Copier<'_>,
        name: RepositoryName,
        event: &Event,
    ) -> Result<()> {
        let digest = Digest::parse(&event.digest).ok();
        let tags = match &digest {
            Some(digest) => self
                .local
                .look(|view| browse::tags_of(view, &name, digest, usize::MAX))?,
            None => event.tags.iter().flat_map(|tag| Tag::parse(tag)).collect(),
        };
        for tag in &tags {
            self.prune_tag(copier, &name, tag).await?;
        }
        let Some(digest) = digest else { return Ok(()) };
        self.prune_manifest(copier, name, digest).await
    }

    /// Returns the referrers that this rule copied but the source no longer lists. Their delete events may have been
    /// missed.
    async fn unlisted_referrers(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
    ) -> Result<Vec<Digest>> {
        let (sources, mut unlisted) = (self.sources_of(name), Vec::new());
        if sources.is_empty() {
            return Ok(unlisted);
        }
        let (name, rule) = (name.clone(), Some(self.local.subject.clone()));
        let owned = self.local.scan(move |view| {
            let mut owned = BTreeMap::<_, Vec<_>>::new();
            for digest in query::manifest_digests(view, &name, None)? {
                if let Some(manifest) = query::manifest(view, &name, &digest)?
                    && let Some(subject) = manifest.subject
                    && event::principal_at(view, manifest.pushed_at)? == rule
                {
                    owned.entry(subject).or_default().push(digest);
                }
            }
            Ok(owned)
        });
        for (subject, mut referrers) in owned.await? {
            for from in &sources {
                let listed =
                    optional(copier.source.referrers(from, &subject).await)?.unwrap_or_default();
                referrers.retain(|digest| !listed.contains(digest));
            }
            unlisted.extend(referrers);
        }
        Ok(unlisted)
    }

    async fn prune_manifest(
        &self,
        copier: &Copier<'_>,
        name: RepositoryName,
        digest: Digest,
    ) -> Result<()> {
        let is_unused = || {
            self.local.look(|view| {
                Ok(query::manifest(view, &name, &digest)?.is_some()
                    && browse::tags_of(view, &name, &digest, 1)?.is_empty()
                    && query::referencing(view, &name, &digest, 1)?.is_empty())
            })
        };
        let Some(manifest) = self
            .local
            .look(|view| query::manifest(view, &name, &digest))?
        else {
            return Ok(());
        };
        let writer = self
            .local
            .look(|view| event::principal_at(view, manifest.pushed_at))?;
        if writer.is_none_or(|writer| writer == self.local.subject)
            && is_unused()?
            && !self.is_kept_here(copier, &name, manifest.subject).await?
            && self
                .is_gone(copier, &name, Reference::Digest(digest))
                .await?
            && is_unused()?
            && !self
                .spares(copier, &name, Reference::Digest(digest), digest)
                .await?
        {
            if copier.only_compares {
                return Err(only_here());
            }
            self.delete(Command::DeleteManifest(DeleteManifest {
                repository: name,
                digest,
            }))
            .await?;
        }
        Ok(())
    }

    pub(super) fn sources_of(&self, name: &RepositoryName) -> Vec<RepositoryName> {
        let mut sources = rule_scope::sources(&self.rule, name);
        sources.retain(|from| self.pair(from).is_ok());
        sources
    }

    fn owns(&self, name: &RepositoryName, tag: &Tag) -> Result<bool> {
        Ok((self.wants_tag(tag.as_str()) || tag.attachment().is_some())
            && self.local.has_copied(name, tag)?)
    }

    async fn unlisted_tags(&self, copier: &Copier<'_>, name: &RepositoryName) -> Result<Vec<Tag>> {
        let (sources, mut owned, mut listed) = (self.sources_of(name), Vec::new(), HashSet::new());
        if sources.is_empty() {
            return Ok(owned);
        }
        for tag in optional(self.local.tags(name).await)?.unwrap_or_default() {
            owned.extend((self.owns(name, &tag)? || self.selects(name, &tag)?).then_some(tag));
            tokio::task::coop::consume_budget().await;
        }
        for from in sources.iter().filter(|_| !owned.is_empty()) {
            listed.extend(optional(self.source_tags(copier, from).await)?.unwrap_or_default());
        }
        owned.retain(|tag| !listed.contains(tag.as_str()));
        // Sort signature tags last, so that an image is deleted before its signatures.
        owned.sort_by_key(|tag| tag.attachment().is_some());
        Ok(owned)
    }

    /// Returns true if the source no longer has the manifest. Uses GET, because a tag list may be incomplete, and HEAD
    /// may return 404 for an image that is only blocked.
    async fn is_gone(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        reference: Reference,
    ) -> Result<bool> {
        let named = copier.named_source.as_deref();
        let source = named.filter(|_| self.is_named(&reference));
        for from in self.sources_of(name) {
            if !source
                .unwrap_or(copier.source)
                .is_deleted(&from, &reference)
                .await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns true if the image `subject` still exists here but not at the source. Its signatures must then not be
    /// pruned.
    async fn is_kept_here(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        subject: Option<Digest>,
    ) -> Result<bool> {
        let Some(subject) = subject else {
            return Ok(false);
        };
        Ok(self
            .local
            .look(|view| query::manifest(view, name, &subject))?
            .is_some()
            && self.is_image_gone(copier, name, subject).await?)
    }

    /// Returns true if the source has deleted the image. An image that the source refuses to serve does not count as
    /// deleted.
    pub(super) async fn is_image_gone(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        digest: Digest,
    ) -> Result<bool> {
        match self.is_gone(copier, name, Reference::Digest(digest)).await {
            Err(ContentError::Denied(_)) => Ok(false),
            outcome => outcome,
        }
    }

    /// Deletes a tag that the source no longer has, and returns true if it did. The image is kept as long as the source
    /// still serves it by digest.
    async fn prune_tag(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        tag: &Tag,
    ) -> Result<bool> {
        let (Some(current), planned_at) = self
            .local
            .look(|view| Ok((query::tag(view, name, tag)?, view.applied())))?
        else {
            return Ok(false);
        };
        let is_own = self.owns(name, tag)?;
        if !(is_own || self.selects(name, tag)?)
            || self
                .is_kept_here(
                    copier,
                    name,
                    tag.attachment()
                        .map(|(subject, _)| subject)
                        .filter(|subject| *subject != current.digest),
                )
                .await?
            || !self
                .is_gone(copier, name, Reference::Tag(tag.clone()))
                .await?
        {
            return Ok(false);
        } else if !is_own {
            return self.note_left(copier, name, tag).await.map(|()| false);
        } else if self
            .spares(copier, name, Reference::Tag(tag.clone()), current.digest)
            .await?
        {
            return Ok(false);
        } else if copier.only_compares {
            return Err(only_here());
        }
        let (repository, tag) = (name.clone(), tag.clone());
        let command = if self.is_image_gone(copier, name, current.digest).await? {
            Command::ExpireTags(ExpireTags::new(repository, vec![tag], planned_at))
        } else {
            Command::DeleteTag(DeleteTag {
                repository,
                tag,
                precondition: Precondition::Matches(vec![current.digest]),
            })
        };
        self.delete(command).await
    }

    /// Proposes a delete. Returns false if the tag or manifest has been changed, deleted or protected in the meantime.
    async fn delete(&self, command: Command) -> Result<bool> {
        match self.local.delete(Deleter::Pruning, command).await? {
            Ok(_) => Ok(true),
            Err(
                Rejection::Kept(_)
                | Rejection::TagUnknown
                | Rejection::ManifestUnknown
                | Rejection::PreconditionFailed { .. },
            ) => Ok(false),
            Err(rejection) => Err(ContentError::Denied(format!(
                "it cannot be pruned: {rejection}"
            ))),
        }
    }
}
