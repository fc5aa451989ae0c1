//! Deletes cached signatures and referrers of an image set's images once the upstream has deleted them.

use metadata::cached::Cached;
use metadata::command::{Command, DeleteManifest, DeleteTag, Precondition};
use metadata::keep::Deleter;
use metadata::query::{self, Attachments, browse};
use metadata::resource;
use oci::{Digest, Platforms, Reference};

use crate::cache::Target;
use crate::remote::Remote;
use registry::content::{ContentError, Local, Result, Source as _};

/// Returns true if the upstream reports that the manifest does not exist. "Denied" does not count: some registries use
/// it for missing content, but it may also be a real refusal.
async fn is_gone(remote: &Remote, target: &Target, reference: Reference) -> Result<bool> {
    let outcome = match remote.resolve(&target.remote, &reference).await {
        Err(ContentError::NotFound(_)) => remote.is_deleted(&target.remote, &reference).await,
        outcome => outcome.map(|_| false),
    };
    match outcome {
        Err(ContentError::Denied(_)) => Ok(false),
        outcome => outcome,
    }
}

/// Deletes the image's cached signatures and referrers that the upstream no longer has. If the upstream has deleted the
/// image too, they are kept.
pub(super) async fn withdraw(
    local: &Local,
    remote: &Remote,
    target: &Target,
    (root, platforms): (Digest, &Platforms),
) -> Result<()> {
    let name = &target.local;
    let image = local.look(|view| {
        query::closure_for(view, name, [root], Attachments::ALL, platforms, usize::MAX)
    })?;
    let is_cached = |digest: &Digest| {
        local.look(|view| Ok(resource::get::<Cached>(view, &format!("{name}@{digest}"))?.is_some()))
    };
    let mut withdrawn = Vec::new();
    for (tag, digest) in image.tags {
        if let Some((subject, _)) = tag.attachment()
            && is_cached(&digest)?
            && is_gone(remote, target, Reference::Tag(tag.clone())).await?
            && !is_gone(remote, target, Reference::Digest(subject)).await?
        {
            let delete = DeleteTag {
                repository: name.clone(),
                tag,
                precondition: Precondition::Matches(vec![digest]),
            };
            delete_unless_changed(local, Command::DeleteTag(delete)).await?;
            withdrawn.push(digest);
        }
    }
    for (digest, record, _) in image.manifests {
        if let Some(subject) = record.subject
            && is_cached(&digest)?
        {
            let is_listed = match remote.referrers(&target.remote, &subject).await {
                Err(ContentError::Denied(_)) => true,
                listed => listed?.contains(&digest),
            };
            if !is_listed && !is_gone(remote, target, Reference::Digest(subject)).await? {
                withdrawn.push(digest);
            }
        }
    }
    for digest in withdrawn {
        if local
            .look(|view| browse::tags_of(view, name, &digest, 1))?
            .is_empty()
        {
            let repository = name.clone();
            delete_unless_changed(
                local,
                Command::DeleteManifest(DeleteManifest { repository, digest }),
            )
            .await?;
        }
    }
    Ok(())
}

/// Proposes a delete and ignores a rejection, which means that the target was already deleted, has changed, or is
/// itself listed in an image set.
async fn delete_unless_changed(local: &Local, command: Command) -> Result<()> {
    local.delete(Deleter::Pruning, command).await.map(drop)
}
