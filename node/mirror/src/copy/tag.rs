//! Decides whether a copy may set a tag at the destination, and sets it.

use oci::{Digest, Manifest, MediaType, Reference, Tag};

use super::{Copied, Copier, Pair, lacking};
use registry::content::optional;
use registry::content::{ContentError, Result};

impl Copier<'_> {
    /// Copies a tag and its image. The tag is written last, so that a client never sees the image without its
    /// signatures.
    pub(crate) async fn tag(&self, pair: &Pair, tag: &Tag) -> Result<Copied> {
        let (source, reference) = (self.source_of(pair), Reference::Tag(tag.clone()));
        let digest = match source.resolve(&pair.from, &reference).await {
            // If the source is an Argosy registry and a rule refuses the image, HEAD returns 404 to an account that may
            // push. Retry with GET, whose error gives the real reason.
            Err(ContentError::NotFound(_)) => source.manifest(&pair.from, &reference).await?.digest,
            resolved => resolved?,
        };
        if let Some(referrers) = self.fallback_list(pair, tag, digest).await? {
            return self
                .closure(pair, referrers)
                .await
                .map(|_| Copied::Fallback);
        }
        let Some(current) = self.replaceable(pair, tag, digest).await? else {
            return Ok(Copied::Unchanged);
        };
        if self.only_compares && current != Some(digest) {
            return self.set_tag(pair, tag, digest, current).await;
        }
        self.untagged(pair, digest).await?;
        // Check the guard only after the image is copied, because the tag may have moved at the destination during a
        // long copy.
        let guard = self.guard.as_ref().filter(|_| !self.only_compares);
        if let Some(guard) = guard.filter(|_| current != Some(digest))
            && let Some(vetoed) = guard.veto(pair, tag, digest).await?
        {
            return Ok(vetoed);
        }
        let copied = self.set_tag(pair, tag, digest, current).await?;
        if let Some(guard) = guard {
            guard
                .agreed(pair, tag, digest, copied == Copied::Moved)
                .await?;
        }
        Ok(copied)
    }

    /// Returns the referrers that `tag` lists if it is an OCI referrers fallback tag. The content must be inspected,
    /// because oc-mirror gives tags of the same form to ordinary images.
    pub(crate) async fn fallback_list(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
    ) -> Result<Option<Vec<Digest>>> {
        let Some((subject, "")) = tag.attachment().filter(|(subject, _)| *subject != digest) else {
            return Ok(None);
        };
        let read = async |digest| {
            self.source_of(pair)
                .manifest(&pair.from, &Reference::Digest(digest))
                .await?
                .parse()
        };
        let index = read(digest).await?;
        let listed = Vec::from_iter(index.manifests().map(|child| child.digest));
        if *index.media_type() != MediaType::oci_index() || index.blobs().next().is_some() {
            return Ok(None);
        }
        for child in &listed {
            if let Some(child) = optional(read(*child).await)? {
                return Ok(child
                    .subject()
                    .is_some_and(|own| own.digest == subject)
                    .then_some(listed));
            }
        }
        Ok(Some(listed))
    }

    /// Returns `None` if the destination's tag must not be overwritten. Otherwise returns `Some` with the tag's current
    /// digest, if it has one.
    pub(super) async fn replaceable(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
    ) -> Result<Option<Option<Digest>>> {
        let current = self
            .destination
            .current(&pair.to, &Reference::Tag(tag.clone()))
            .await?;
        if let Some(current) = current.filter(|current| *current != digest && pair.overwrites)
            && self.has_own_signatures(pair, tag, digest, current).await?
        {
            return Ok(None);
        }
        if pair.overwrites || self.only_compares || current.is_none_or(|current| current == digest)
        {
            return Ok(Some(current));
        }
        self.warn(
            format!("{}:{tag}", pair.from),
            "it differs at the destination, and is not overwritten",
        );
        Ok(None)
    }

    /// Returns true if the destination's tag holds the source's signatures plus others that were added at the
    /// destination. Cosign keeps all of an image's signatures under one tag, so overwriting the tag would lose the
    /// added signatures. Fails if the source has new signatures as well.
    async fn has_own_signatures(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
        current: Digest,
    ) -> Result<bool> {
        if !matches!(tag.attachment(), Some((_, "sig" | "att"))) {
            return Ok(false);
        }
        let new = self
            .source_of(pair)
            .manifest(&pair.from, &Reference::Digest(digest))
            .await?
            .parse()?;
        let old = self
            .destination
            .manifest(&pair.to, &Reference::Digest(current))
            .await?
            .parse()?;
        let covers = |all: &Manifest, some: &Manifest| {
            some.layers()
                .iter()
                .all(|layer| all.layers().contains(layer))
        };
        // If the source still has the old manifest, then the source made the change, for example by withdrawing a
        // signature, and overwriting is safe.
        if covers(&new, &old)
            || optional(
                self.source_of(pair)
                    .resolve(&pair.from, &Reference::Digest(current))
                    .await,
            )?
            .is_some()
            || self.destination.has_copied(&pair.to, tag)?
        {
            return Ok(false);
        }
        covers(&old, &new).then_some(true).ok_or_else(|| ContentError::Invalid(format!(
        "each side has signatures in {tag} that the other lacks; delete that tag at the destination, and sign again after the next run"
    )))
    }

    pub(super) async fn set_tag(
        &self,
        pair: &Pair,
        tag: &Tag,
        digest: Digest,
        current: Option<Digest>,
    ) -> Result<Copied> {
        match current {
            Some(current) if current == digest => Ok(Copied::Unchanged),
            Some(current) if self.only_compares => Err(ContentError::Invalid(format!(
                "the tag {tag} is {digest} at the source and {current} at the destination"
            ))),
            None if self.only_compares => Err(lacking(format_args!("the tag {tag}"))),
            _ => {
                let document = self.read(pair, digest, true).await?;
                self.destination
                    .put_tag(
                        &pair.to,
                        &document,
                        tag,
                        self.source_of(pair).tag_time(&pair.from, tag)?,
                    )
                    .await
                    .map(|()| Copied::Moved)
            }
        }
    }
}
