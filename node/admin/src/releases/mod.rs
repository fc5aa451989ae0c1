//! Releases, which update many tags across repositories atomically, in one log entry. A rollback is also one log entry.

mod attachments;
mod checks;
mod commit;
mod copy;
mod file;
mod past;
mod records;
mod rewind;
mod rollback;
mod since;

use std::collections::{BTreeMap, BTreeSet};

use access::Role;
use input::counted;
use metadata::command::{Publish, PutResource, TagUpdate, TagUpdates};
use metadata::ids::LogIndex;
use metadata::placement::Topology;
use metadata::policy::Releases;
use metadata::record::ManifestRecord;
use metadata::resource::{self, ABSENT, Invalid};
use metadata::view::MetadataView;
use metadata::{difference, query};
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::admin::{ApplyRequest, NameKind, NamedRelease};
use proto::resource::{Release, ReleasedTag};

use self::file::Move;
pub(crate) use self::file::parse;
use crate::change::replanning;
use crate::plan::Planner;
use crate::{AdminError, Governance, Principal, Result, blocking};

const MANIFESTS_MAX: usize = 5000;

/// A manifest that a release copies to another repository.
struct Promoted {
    from: RepositoryName,
    digest: Digest,
    /// The tag or digest by which a client would pull the manifest.
    reference: Reference,
    /// The digest of the release's source image that this manifest belongs to. Equal to `digest` for the source image
    /// itself.
    root: Digest,
}

/// A builder for the [`Publish`] command of a release.
struct Draft<'a> {
    governance: &'a Governance,
    view: &'a dyn MetadataView,
    publish: Publish,
    copied: BTreeSet<(RepositoryName, Digest)>,
    /// The tags of signatures and other attachments that only gain entries.
    extended: BTreeSet<(RepositoryName, Tag)>,
    promoted: Vec<Promoted>,
    tags: BTreeMap<RepositoryName, BTreeMap<Tag, TagUpdate>>,
    /// The released images, as (source repository, digest, target repository).
    released: Vec<(RepositoryName, Digest, RepositoryName)>,
    /// The notes to add to the plan.
    notes: Vec<String>,
    hints: Vec<String>,
}

impl Draft<'_> {
    fn add(&mut self, one: &Move) -> Result<ReleasedTag> {
        let Move {
            place,
            source: (from, reference),
            target: (to, tag),
            expected,
        } = one;
        let digest = difference::resolve(self.view, from, reference)?;
        let digest = digest.ok_or_else(|| {
            AdminError::NotFound(format!("{place}: the source {reference} of {from}"))
        })?;
        if from != to {
            // Check the pull rules as if the source image already had the target tag. This matters if the source is an
            // attachment, such as a signature, because the new tag turns it into an ordinary image.
            self.promoted.push(Promoted {
                from: from.clone(),
                digest,
                reference: Reference::Tag(tag.clone()),
                root: digest,
            });
        }
        self.copy(from, to, digest)?;
        self.released.push((from.clone(), digest, to.clone()));
        let before = self.set(to, tag.clone(), Some(digest))?;
        self.extended.remove(&(to.clone(), tag.clone()));
        let shown = before.map(|before| before.to_string());
        if expected.is_some_and(|expected| expected != before) {
            return Err(AdminError::Precondition(format!(
                "{place}: {to}:{tag} is {}, which does not match the entry's `expect` value",
                shown.as_deref().unwrap_or("absent")
            )));
        }
        Ok(ReleasedTag {
            repository: to.to_string(),
            tag: tag.to_string(),
            before: shown.unwrap_or_default(),
            after: digest.to_string(),
        })
    }

    fn finish(self, record: Option<PutResource>) -> Publish {
        let repositories = self.tags.into_iter().map(|(repository, tags)| TagUpdates {
            repository,
            tags: tags.into_values().collect(),
        });
        Publish {
            removed: Vec::new(),
            repositories: repositories.collect(),
            planned_at: self.view.applied(),
            record,
            ..self.publish
        }
    }

    /// Adds a tag update to the draft. Returns the digest that the tag points to before the update.
    fn set(
        &mut self,
        repository: &RepositoryName,
        tag: Tag,
        digest: Option<Digest>,
    ) -> Result<Option<Digest>> {
        let before = query::tag(self.view, repository, &tag)?.map(|record| record.digest);
        let one = TagUpdate {
            tag: tag.clone(),
            digest,
            exists: before.is_some(),
            source_time: None,
        };
        self.tags
            .entry(repository.clone())
            .or_default()
            .insert(tag, one);
        Ok(before)
    }

    fn put(
        &mut self,
        from: &RepositoryName,
        to: &RepositoryName,
        digest: Digest,
        record: &ManifestRecord,
    ) -> Result<()> {
        let body = query::manifest_body(self.view, from, &digest)?.unwrap_or_default();
        let mut prepared =
            self.governance
                .registry
                .prepare_manifest(to, digest, &record.media_type, body)?;
        for foreign in prepared.foreign.clone() {
            query::linked_blob(self.view, from, &foreign)?
                .into_iter()
                .for_each(|blob| prepared.keep(foreign, blob.size_bytes));
        }
        prepared.put.allows_missing_manifests = record.allows_missing_manifests;
        prepared.put.left_out.clone_from(&record.left_out);
        let is_new = query::manifest(self.view, to, &digest)?.is_none();
        self.publish
            .manifests
            .extend(is_new.then_some(prepared.put));
        Ok(())
    }

    /// Copies an image to another repository, with its platform manifests, referrers and cosign tags. Blobs are linked,
    /// not copied.
    fn copy(&mut self, from: &RepositoryName, to: &RepositoryName, root: Digest) -> Result<()> {
        let view = self.view;
        let topology = Topology::load(view)?;
        if !topology.covers(&[topology.rule_of(from)], topology.rule_of(to)) {
            return Err(AdminError::Precondition(format!(
                "the placement rule of {from} does not allow its blobs in the regions where {to} \
                 is stored"
            )));
        }
        let is_new = |tag: &Tag| attachments::adds_entries(view, [from, to], tag);
        let roots = (from != to && !self.copied.contains(&(to.clone(), root))).then_some(root);
        let closure = query::closure(
            view,
            from,
            roots,
            query::Attachments::With(&is_new),
            MANIFESTS_MAX + 1,
        )?;
        // A missing child manifest is an error unless it was left out on purpose. For example, a pull-through cache
        // lacks the platforms that nobody has pulled.
        let left_out = BTreeSet::from_iter(
            closure
                .manifests
                .iter()
                .flat_map(|(_, record, _)| &record.left_out),
        );
        if let Some(digest) = closure
            .absent
            .iter()
            .find(|digest| !left_out.contains(digest))
        {
            return Err(AdminError::Precondition(format!(
                "the image is incomplete: {from} lacks {digest}, which the index {root} lists"
            )));
        }
        for (digest, record, _) in closure.manifests {
            if self.copied.insert((to.clone(), digest)) {
                self.promoted.push(Promoted {
                    from: from.clone(),
                    digest,
                    reference: Reference::Digest(digest),
                    root,
                });
                self.put(from, to, digest, &record)?;
            }
        }
        for (tag, attached) in closure.tags {
            self.extended.insert((to.clone(), tag.clone()));
            self.set(to, tag, Some(attached))?;
        }
        self.hints
            .extend(attachments::left_behind(view, [from, to], root)?);
        if self.copied.len() > MANIFESTS_MAX {
            return Err(Invalid(format!(
                "the release is too large: it may copy at most {} between repositories; split it \
                 into several releases",
                counted(MANIFESTS_MAX, "manifest")
            ))
            .into());
        }
        Ok(())
    }
}

impl Governance {
    fn may_release_to(&self, principal: &Principal, name: &RepositoryName) -> Result<()> {
        principal.require(name, Role::Push)?;
        if !matches!(principal, Principal::Operator) {
            self.registry.require_writable()?;
        }
        Ok(self.cache.require_pushable(name)?)
    }

    /// Applies a release file. The principal needs the role `pull` on each source repository and `push` on each target.
    #[crate::boxed]
    pub async fn apply_release(
        &self,
        principal: &Principal,
        request: &ApplyRequest,
    ) -> Result<NamedRelease> {
        principal.require_somewhere(Role::Push)?;
        let mut notes = Vec::new();
        let (name, moves) = parse(&request.document, |typed| {
            let Ok(reading) = self.read_image(principal, &typed, NameKind::Pattern, "") else {
                return typed;
            };
            notes.extend(reading.notes);
            reading.name
        })?;
        for one in &moves {
            principal.require(&one.source.0, Role::Pull)?;
            self.may_release_to(principal, &one.target.0)?;
        }
        for one in &moves {
            Box::pin(self.cache.refresh_tag(&one.source.0, &one.source.1)).await?;
            Box::pin(self.cache.fetch_attachments(&one.source.0, &one.source.1)).await?;
        }
        let released = self.publish(principal, &name, request.dry_run, |draft| {
            draft.notes.clone_from(&notes);
            let targets = moves.iter().map(|one| ReleasedTag {
                repository: one.target.0.to_string(),
                ..ReleasedTag::default()
            });
            let mut release = records::complete(
                draft.view,
                principal,
                self.admin.now_ms(),
                Release {
                    tags: targets.collect(),
                    ..Release::default()
                },
            )?;
            records::check_free(draft.view, &name, &release)?;
            release.tags = moves
                .iter()
                .map(|one| draft.add(one))
                .collect::<Result<_>>()?;
            let lasting = rollback::lasting_tags(draft.view, &release)?;
            draft.notes.extend(lasting.first().map(|one| rollback::image(one)).map(|first| {
                format!("an immutability rule covers {first}, so a rollback of this release cannot remove that tag")
            }));
            Ok((release, Some(ABSENT)))
        });
        let released = released.await?;
        if let Some(release) = released.release.as_ref().filter(|_| !request.dry_run) {
            self.forget_old(release.team.clone()).await;
        }
        Ok(released)
    }

    /// Deletes the team's oldest release records that exceed the limit. Errors are ignored, because the next release
    /// tries again.
    async fn forget_old(&self, team: String) {
        let admin = self.admin.clone();
        let surplus = blocking(move || admin.look(|view| records::surplus(view, &team))).await;
        for key in surplus.unwrap_or_default() {
            drop(
                self.admin
                    .propose(resource::delete::<Releases>(&key, None), "")
                    .await,
            );
        }
    }

    /// The maximum number of releases that [`Governance::releases`] returns.
    pub const RELEASES_LISTED_MAX: usize = 100;

    /// Returns the most recent releases that the principal may see.
    #[crate::boxed]
    pub async fn releases(&self, principal: &Principal) -> Result<Vec<NamedRelease>> {
        let (authority, admin) = (principal.authority()?, self.admin.clone());
        self.admin.read_unchecked(|_| Ok(())).await?;
        blocking(move || admin.look(|view| records::list(view, &authority))).await
    }

    /// Plans and commits a release. If a concurrent change interferes, the release is planned again. `plan` returns the
    /// release record, and the revision that the stored record is expected to have. If that revision is `None`, no
    /// record is stored.
    async fn publish(
        &self,
        principal: &Principal,
        name: &str,
        dry_run: bool,
        plan: impl Fn(&mut Draft<'_>) -> Result<(Release, Option<LogIndex>)>,
    ) -> Result<NamedRelease> {
        replanning(|| async {
            let mut planner = Planner::default();
            let planned = self.admin.read_unchecked(|view| {
                let mut draft = Draft {
                    governance: self,
                    view,
                    publish: Publish::default(),
                    copied: BTreeSet::new(),
                    extended: BTreeSet::new(),
                    promoted: Vec::new(),
                    tags: BTreeMap::new(),
                    released: Vec::new(),
                    notes: Vec::new(),
                    hints: Vec::new(),
                };
                let (release, revision) = plan(&mut draft)?;
                for (name, tags) in &draft.tags {
                    let mut moved = tags.values().filter(|one| {
                        one.exists && !draft.extended.contains(&(name.clone(), one.tag.clone()))
                    });
                    moved.try_for_each(|one| principal.require_move(view, name, &one.tag))?;
                }
                planner.hint(std::mem::take(&mut draft.hints));
                let record = revision.map(|revision| {
                    let key = records::key(name, &release);
                    resource::put_command::<Releases>(&key, release.clone(), Some(revision))
                });
                planner.note(std::mem::take(&mut draft.notes));
                let promoted = std::mem::take(&mut draft.promoted);
                let released = std::mem::take(&mut draft.released);
                Ok((
                    release,
                    draft.finish(record.transpose()?),
                    promoted,
                    released,
                ))
            });
            let (release, publish, promoted, released) = planned.await?;
            self.check_blocks(&released)?;
            if !dry_run && !self.admin.review.is_preview() {
                planner.hint(Box::pin(self.scan_first(&released)).await?);
            }
            // Look for pending scans before checking the pull rules, so that a scan that finishes in between is not
            // missed.
            let pending = self.pending_scans(&released, &mut planner).await?;
            self.check_pull_rules(promoted).await?;
            pending.map_or(Ok(()), Err)?;
            let sources = released.into_iter().map(|(from, ..)| from).collect();
            let is_done = self
                .commit(principal, (publish, sources), planner, dry_run)
                .await?;
            Ok(is_done.then(|| NamedRelease {
                name: name.to_owned(),
                release: Some(release),
            }))
        })
        .await
    }
}
