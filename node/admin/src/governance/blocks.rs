//! Blocks and unblocks images, and records the platforms of a blocked index.

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::{ChangeResources, Command};
use metadata::difference;
use metadata::pattern::RepositoryPattern;
use metadata::policy::patterns;
use metadata::query::{self, Attachments, search};
use metadata::resource::{self, ABSENT, Invalid, Kind as _};
use metadata::view::MetadataView;
use oci::{Digest, DigestPrefix, RepositoryName, TypedImage, glob_matches};
use policy::block::{Blocked, Blocks, PLATFORMS_MAX};
use proto::resource::Block;

use crate::change::Proposal;
use crate::plan::state_after;
use crate::teams::Authority;
use crate::{AdminError, Change, Governance, Principal, Result, documents};

/// Expands a digest prefix to the full digest, by searching the caller's repositories and the blocks that the caller
/// may see. Fails unless exactly one digest matches.
fn expand(view: &dyn MetadataView, authority: &Authority, prefix: &DigestPrefix) -> Result<Digest> {
    if let Some(digest) = prefix.whole() {
        return Ok(digest);
    }
    let blocks = authority.list::<Blocks>(view, None, usize::MAX)?;
    let blocked = blocks
        .iter()
        .flat_map(|block| Digest::parse(patterns(&block.name).1));
    let mut found = BTreeSet::from_iter(blocked.filter(|digest| prefix.matches(digest)));
    for name in repositories(view, &scopes(authority))? {
        found.extend(search::manifests_with_prefix(view, &name, prefix)?);
    }
    let problem =
        "this shortened digest does not identify exactly one manifest; give the whole digest";
    let only = found.first().copied().filter(|_| found.len() == 1);
    Ok(only.ok_or_else(|| Invalid(problem.to_owned()))?)
}

fn repositories(view: &dyn MetadataView, patterns: &[String]) -> Result<Vec<RepositoryName>> {
    let patterns = Vec::from_iter(
        patterns
            .iter()
            .flat_map(|text| RepositoryPattern::parse(text)),
    );
    Ok(query::matching_repositories(
        view,
        &patterns,
        None,
        usize::MAX,
    )?)
}

/// Returns the repository that `image` names, if any, and the image's digest.
fn resolve(
    view: &dyn MetadataView,
    authority: &Authority,
    image: &str,
) -> Result<(Option<RepositoryName>, Digest)> {
    if let Some(prefix) = DigestPrefix::parse(image.trim()) {
        return Ok((None, expand(view, authority, &prefix)?));
    }
    let typed = TypedImage::parse(image);
    if typed.name().is_empty() {
        return Ok((None, Digest::parse(&typed.digest.unwrap_or_default())?));
    }
    let name = RepositoryName::parse(&typed.name())?;
    authority.require(name.as_str())?;
    let digest = match (typed.digest, typed.tag) {
        (Some(digest), _) => Digest::parse(&digest)?,
        (None, Some(tag)) => {
            let digest = difference::resolve(view, &name, &oci::Reference::parse(&tag)?)?;
            digest.ok_or_else(|| AdminError::NotFound(format!("the tag {name}:{tag}")))?
        }
        (None, None) => {
            let problem = "expected REPOSITORY:TAG, REPOSITORY@DIGEST or a digest";
            return Err(Invalid(problem.to_owned()).into());
        }
    };
    Ok((Some(name), digest))
}

/// Returns the repository patterns that a new block by this caller applies to. For an administrator, this is `*`. For
/// an owner, it is every pattern that they own, because the image may have been promoted from one of their repositories
/// to another.
fn scopes(authority: &Authority) -> Vec<String> {
    if authority.is_admin() {
        return vec!["*".to_owned()];
    }
    let owned = authority.outermost();
    owned.map(|pattern| pattern.as_str().to_owned()).collect()
}

/// Returns the repositories that match one of the patterns and contain the manifest.
pub(crate) fn holding(
    view: &dyn MetadataView,
    patterns: &[String],
    digest: Digest,
) -> Result<Vec<RepositoryName>> {
    let mut names = Vec::new();
    for name in repositories(view, patterns)? {
        if query::manifest(view, &name, &digest)?.is_some() {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns the reason why a block refuses the manifest in any of the repositories, or `None` if no block does.
fn first_refusal(
    view: &dyn MetadataView,
    names: &[RepositoryName],
    digest: Digest,
) -> Result<Option<String>> {
    let blocked = Blocked::load(view)?;
    let mut refusals = names
        .iter()
        .map(|name| blocked.refusal(view, name, name, digest));
    Ok(refusals
        .find_map(std::result::Result::transpose)
        .transpose()?)
}

/// Returns the direct and nested child manifests of `digest` in the repositories that match `pattern`. Returns `None`
/// if none of those repositories contains `digest`.
fn platforms(
    view: &dyn MetadataView,
    pattern: &str,
    digest: Digest,
) -> Result<Option<BTreeSet<String>>> {
    let mut found = None::<BTreeSet<String>>;
    for name in holding(view, &[pattern.to_owned()], digest)? {
        let closure = query::closure(view, &name, [digest], Attachments::None, PLATFORMS_MAX + 2)?;
        let stored = closure.manifests.iter().map(|(digest, ..)| digest);
        let below = stored.chain(&closure.absent).filter(|one| **one != digest);
        found
            .get_or_insert_default()
            .extend(below.map(Digest::to_string));
    }
    Ok(found)
}

/// Fails if `digest` is that of a layer or config in the matching repositories, because such a block would refuse no pull.
fn refuse_blob(view: &dyn MetadataView, pattern: &str, digest: &str) -> Result<()> {
    let is_covered = |name: &RepositoryName| glob_matches(pattern, name.as_str());
    if query::is_linked_by(view, &Digest::parse(digest)?, is_covered)? {
        return Err(Invalid(format!(
            "{digest} is an image ID or a layer, and only a manifest can be blocked; `clusterctl find {digest}` lists the images that have it"
        )).into());
    }
    Ok(())
}

/// Fills in the list of platform manifests in each block that `change` writes. A block needs its own list, because the
/// blocked index may be deleted while its platform manifests remain. Returns a note for each blocked digest that is not
/// stored.
pub(crate) fn complete(
    view: &dyn MetadataView,
    change: &mut ChangeResources,
) -> Result<Vec<String>> {
    let after = state_after(view, change);
    // An owner's block is stored once for each pattern that they own. The digest counts as stored if it is in any
    // repository that matches one of these patterns.
    let mut is_stored = BTreeMap::<String, bool>::new();
    for put in change
        .puts
        .iter_mut()
        .filter(|put| put.kind == Blocks::NAME)
    {
        let (pattern, digest) = patterns(&put.name);
        let found = platforms(view, pattern, Digest::parse(digest)?)?;
        if found.is_none() {
            refuse_blob(view, pattern, digest)?;
        }
        *is_stored.entry(digest.to_owned()).or_default() |= found.is_some();
        let earlier = resource::get::<Blocks>(view, &put.name)?.map(|stored| stored.body.platforms);
        let mut all = found.unwrap_or_default();
        all.extend(earlier.unwrap_or_default());
        let block = Block {
            platforms: all.into_iter().collect(),
            ..resource::get::<Blocks>(&after, &put.name)?
                .map(|stored| stored.body)
                .unwrap_or_default()
        };
        *put = resource::put_command::<Blocks>(&put.name, block, put.expected)?;
    }
    let absent = is_stored.iter().filter(|(_, is_stored)| !**is_stored);
    let notes = absent.map(|(digest, _)| {
        format!(
            "the manifest {digest} is not stored in any repository that the block covers. If this \
             digest belongs to an index, repeat the block once the index is stored, so that the \
             index's platforms are refused too. A layer cannot be blocked"
        )
    });
    Ok(notes.collect())
}

impl Governance {
    /// Refuses all pulls of an image and of its platforms. An administrator's block covers every repository. An owner's
    /// block covers the repositories that they own.
    #[crate::boxed]
    pub async fn block(&self, principal: &Principal, image: &str, reason: &str) -> Result<Change> {
        let (authority, mut notes) = (principal.authority()?, Vec::new());
        let typed = TypedImage::parse(image);
        if let (Ok(name), Some(Ok(tag)), None) = (
            RepositoryName::parse(&typed.name()),
            typed.tag.as_deref().map(oci::Reference::parse),
            &typed.digest,
        ) {
            authority.require(name.as_str())?;
            Box::pin(self.cache.refresh_tag(&name, &tag)).await?;
        }
        let prepared = self.admin.prepare(principal, |view| {
            let (_, digest) = resolve(view, &authority, image)?;
            let (mut change, mut added) = (ChangeResources::default(), 0);
            for pattern in scopes(&authority) {
                let name = format!("{pattern} {digest}");
                let mut block = Block {
                    reason: reason.trim().to_owned(),
                    ..Block::default()
                };
                authority.admit::<Blocks>(view, &name, &mut block)?;
                let stored = resource::get::<Blocks>(view, &name)?;
                added += usize::from(stored.is_none());
                let expected = stored.map_or(ABSENT, |stored| stored.revision);
                change.puts.push(resource::put_command::<Blocks>(
                    &name,
                    block,
                    Some(expected),
                )?);
            }
            authority.check_room::<Blocks>(view, added)?;
            let blocks = resource::select::<Blocks, _>(view, None, usize::MAX, |one| {
                (!one.body.by_owner).then_some(())
            })?;
            documents::check_count::<Blocks>(if authority.is_admin() {
                blocks.len() + added
            } else {
                0
            })?;
            notes = complete(view, &mut change)?;
            Ok(Proposal::from(vec![Command::ChangeResources(change)]))
        });
        let mut prepared = Box::pin(self.note_rules(principal, prepared.await?, false)).await?;
        prepared.planner.note(notes);
        self.admin.commit(principal, prepared).await
    }

    /// Removes the blocks on an image's digest, as far as the principal is allowed to remove them. If an administrator
    /// gives a repository in `image`, blocks that owners have set for other repositories are not removed.
    #[crate::boxed]
    pub async fn unblock(&self, principal: &Principal, image: &str) -> Result<Change> {
        let (authority, mut remaining) = (principal.authority()?, None);
        let prepared = self.admin.prepare(principal, |view| {
            let (repository, digest) = resolve(view, &authority, image)?;
            let mut blocks = authority.list::<Blocks>(view, None, usize::MAX)?;
            blocks.retain(|block| {
                let (pattern, blocked) = patterns(&block.name);
                let is_covering = repository.as_ref().is_none_or(|name| glob_matches(pattern, name.as_str()));
                blocked == digest.to_string() && (is_covering || !authority.is_admin())
            });
            let own = blocks.iter().filter(|block| authority.manages::<Blocks>(block));
            let deletes = own.map(|block| resource::delete_command::<Blocks>(&block.name, Some(block.revision)));
            let change = ChangeResources {
                deletes: deletes.collect(),
                ..ChangeResources::default()
            };
            let names = match repository {
                Some(name) => vec![name],
                None => holding(view, &scopes(&authority), digest)?,
            };
            remaining = first_refusal(&state_after(view, &change), &names, digest)?;
            match (change.deletes.is_empty(), blocks.is_empty(), &remaining) {
                (false, ..) => Ok(Proposal::from(vec![Command::ChangeResources(change)])),
                (true, false, _) => Err(AdminError::Forbidden(format!(
                    "only an administrator or an owner of a wider repository pattern can lift the block of {digest}"
                ))),
                (true, true, Some(refusal)) => Err(AdminError::Precondition(format!(
                    "this digest has no block of its own; it is refused because {refusal}"
                ))),
                (true, true, None) => Err(AdminError::NotFound(format!("a block of {digest}"))),
            }
        });
        let mut prepared = Box::pin(self.note_rules(principal, prepared.await?, false)).await?;
        prepared
            .planner
            .hint(remaining.map(|refusal| format!("pulls stay refused, because {refusal}")));
        self.admin.commit(principal, prepared).await
    }

    /// Returns true if a block refuses pulls of this manifest. Returns false if that cannot be determined.
    pub fn is_blocked(&self, name: &str, digest: &str) -> bool {
        let refusal = self.admin.look(|view| {
            let (name, digest) = (RepositoryName::parse(name)?, Digest::parse(digest)?);
            Ok(self
                .policies
                .blocked()?
                .refusal(view, &name, &name, digest)?)
        });
        refusal.is_ok_and(|refusal| refusal.is_some())
    }
}
