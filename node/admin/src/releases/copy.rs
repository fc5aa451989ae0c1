//! Promotes one image. This works like a release of one tag, but stores no release record, so it does not push named
//! releases out of the limited release history. The tag's own history records the change.

use access::Role;
use metadata::query;
use metadata::resource::Invalid;
use metadata::view::MetadataView;
use oci::{Reference, RepositoryName, Tag, TypedImage};
use proto::admin::{CopyTagRequest, NameKind};
use proto::resource::{Release, ReleasedTag};

use super::file::{self, Move};
use crate::{Governance, Principal, Result};

impl Governance {
    /// Points a tag to an existing image, and copies the image to the tag's repository if necessary. The principal needs
    /// the role `pull` on the source and `push` on the target.
    #[crate::boxed]
    pub async fn copy_tag(
        &self,
        principal: &Principal,
        request: &CopyTagRequest,
    ) -> Result<ReleasedTag> {
        principal.require_somewhere(Role::Push)?;
        let reading =
            self.read_image(principal, &request.source, NameKind::Image, &request.host)?;
        let (source, mut notes) = (file::image("source", &reading.name)?, reading.notes);
        principal.require(&source.0, Role::Pull)?;
        let target = self.target_of(principal, request, &source, &mut notes)?;
        self.may_release_to(principal, &target.0)?;
        self.refuse_other_registry(&target.0)?;
        Box::pin(self.cache.refresh_tag(&source.0, &source.1)).await?;
        Box::pin(self.cache.fetch_attachments(&source.0, &source.1)).await?;
        let one = Move {
            place: "cannot copy the image".to_owned(),
            source,
            target,
            expected: None,
        };
        let copied = self.publish(principal, "", false, |draft| {
            draft.notes.clone_from(&notes);
            let release = Release {
                tags: vec![draft.add(&one)?],
                ..Release::default()
            };
            Ok((release, None))
        });
        let mut release = copied.await?.release.unwrap_or_default();
        Ok(release.tags.pop().unwrap_or_default())
    }

    /// Fails if `target` starts with a host name, unless an existing repository starts with the same host. The caller
    /// most likely means another registry, and would wrongly believe that the image was copied there.
    fn refuse_other_registry(&self, target: &RepositoryName) -> Result<()> {
        let Some(host) = TypedImage::parse(target.as_str()).host else {
            return Ok(());
        };
        let patterns = [format!("{host}/*").parse()?];
        let first =
            |view: &dyn MetadataView| Ok(query::matching_repositories(view, &patterns, None, 1)?);
        if self.admin.look(first)?.is_empty() {
            return Err(Invalid(format!(
                "target: {host} is not this registry; to copy images to another registry, use a \
                 sync rule, or a client such as skopeo"
            ))
            .into());
        }
        Ok(())
    }

    /// Returns the target repository and tag. If the request gives only one of the two, the other is taken from the
    /// source.
    fn target_of(
        &self,
        principal: &Principal,
        request: &CopyTagRequest,
        (from, reference): &(RepositoryName, Reference),
        notes: &mut Vec<String>,
    ) -> Result<(RepositoryName, Tag)> {
        let typed = request.target.trim();
        if let Ok(tag) = Tag::parse(typed.strip_prefix(':').unwrap_or(typed)) {
            let name = RepositoryName::parse(typed).ok();
            let name = name.filter(|name| principal.require(name, Role::Pull).is_ok());
            let exists = name.map(|name| {
                self.admin
                    .look(|view| Ok(query::repository_exists(view, &name)?))
            });
            if exists.transpose()? != Some(true) {
                notes.push(format!("the target is read as the tag {from}:{tag}"));
                return Ok((from.clone(), tag));
            }
        }
        let reading = self.read_image(principal, typed, NameKind::Pattern, &request.host)?;
        notes.extend(reading.notes);
        let image = TypedImage::parse(&reading.name);
        let tag = match (&image.tag, &image.digest, reference.tag()) {
            (Some(tag), None, _) => Tag::parse(tag)?,
            (None, None, Some(tag)) => tag.clone(),
            _ => {
                let problem = "target: expected REPOSITORY:TAG, such as shop/api:stable";
                return Err(Invalid(problem.to_owned()).into());
            }
        };
        Ok((RepositoryName::parse(&image.name())?, tag))
    }
}
