//! Walks the closure of an image: its platform manifests and nested indexes, their blobs, their referrers and cosign's
//! tags.
//!
//! All code that copies or protects an image uses this walk. The caller reads the manifests, so the walk works with any
//! store.

use std::collections::{HashSet, VecDeque};

use crate::{Descriptor, Digest, Manifest, Tag};

/// The maximum nesting depth of indexes when copying an image. Each index stays in memory until its children are
/// stored.
pub const DEPTH_MAX: usize = 16;

/// The manifests and tags that are related to one manifest.
#[derive(Clone, Debug, Default)]
pub struct Links {
    /// The child manifests, if this manifest is an index.
    pub children: Vec<Digest>,
    /// The manifests that have this manifest as their subject.
    pub referrers: Vec<Digest>,
    /// The [attachment tags](Tag::attachment) that refer to this manifest, each with the digest that it points to.
    pub tags: Vec<(Tag, Digest)>,
}

/// The next action that the caller of a walk must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The caller must look up this manifest and, if it exists, call [`Walk::follow`].
    Read(Digest),
    /// The caller must store this manifest. All of its children that exist have already been stored.
    Store(Digest),
    /// The caller must set this attachment tag. If the manifest that the tag points to exists, it has already been
    /// stored.
    Tag(Tag, Digest),
}

/// A depth-first traversal that reads each manifest once, without recursion.
#[derive(Debug, Default)]
pub struct Walk {
    stack: Vec<Step>,
    /// The steps for the root manifests, referrers and attachment tags. These steps wait until the stack is empty,
    /// because their manifests may list an index that is still on the stack.
    later: VecDeque<Step>,
    seen: HashSet<Digest>,
}

impl Walk {
    /// Creates a walk that starts at the manifests in `roots`.
    pub fn new(roots: impl IntoIterator<Item = Digest>) -> Walk {
        Walk {
            later: roots.into_iter().map(Step::Read).collect(),
            ..Walk::default()
        }
    }

    /// Adds the children, referrers and attachment tags of the manifest `digest` to the walk. Call this after reading
    /// that manifest for a [`Step::Read`].
    pub fn follow(&mut self, digest: Digest, links: Links) {
        self.stack.push(Step::Store(digest));
        self.stack
            .extend(links.children.into_iter().rev().map(Step::Read));
        self.later
            .extend(links.referrers.into_iter().map(Step::Read));
        for (tag, digest) in links.tags {
            self.later
                .extend([Step::Read(digest), Step::Tag(tag, digest)]);
        }
    }

    /// Returns the number of manifests read so far plus the number of queued steps.
    pub fn size(&self) -> usize {
        self.seen.len() + self.stack.len() + self.later.len()
    }

    /// Returns the next step, or `None` when the walk is complete.
    pub fn step(&mut self) -> Option<Step> {
        loop {
            match self.stack.pop().or_else(|| self.later.pop_front())? {
                Step::Read(digest) if !self.seen.insert(digest) => {}
                step => return Some(step),
            }
        }
    }
}

/// Describes how many of an index's child manifests a store has. Some may be missing, because `docker save` and caches
/// keep only the platforms that were pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completeness {
    /// The store has all child manifests. A manifest that is not an index is always whole.
    Whole,
    /// The store lacks some child manifests, but has the image of at least one platform. The value is the number of
    /// missing manifests.
    Sparse(usize),
    /// The store has none of the index's images. The digest is that of the first missing manifest.
    Hollow(Digest),
}

impl Manifest {
    /// Returns the distinct blobs to copy with this manifest, each with a flag that is true if the blob is required. A
    /// nondistributable layer is optional, and is copied only if the source has it.
    pub fn carried_blobs(&self) -> Vec<(&Descriptor, bool)> {
        let optional = self
            .layers()
            .iter()
            .filter(|layer| layer.media_type.is_nondistributable());
        let all = self
            .blobs()
            .map(|blob| (blob, true))
            .chain(optional.map(|layer| (layer, false)));
        let mut seen = HashSet::new();
        all.filter(|(blob, _)| seen.insert(blob.digest)).collect()
    }

    /// Returns how complete this index is, given a function that says which child manifests are present.
    pub fn completeness(&self, is_present: impl Fn(&Digest) -> bool) -> Completeness {
        let (present, absent): (Vec<_>, Vec<_>) = self
            .manifests()
            .partition(|child| is_present(&child.digest));
        // BuildKit's attestations have the OS "unknown", and do not count as images.
        let is_image = |child: &&Descriptor| {
            child
                .platform
                .as_ref()
                .is_none_or(|platform| platform.os != "unknown")
        };
        match absent.first() {
            None => Completeness::Whole,
            Some(_) if present.iter().any(is_image) => Completeness::Sparse(absent.len()),
            Some(first) => Completeness::Hollow(first.digest),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;
    use crate::Algorithm;

    fn digest(number: usize) -> Digest {
        Digest::of(Algorithm::Sha256, &number.to_be_bytes())
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(31), ..Config::default() })]

        /// Digests allow no cycle among children, while attachments may point anywhere.
        #[test]
        fn everything_reachable_is_stored_once_and_after_its_children(graph in vec(vec((0..3, 0_usize..14), 0..4), 12)) {
            let links = |number: usize| {
                let of = |kind| graph[number].iter().filter(move |link| link.0 == kind).map(|link| link.1);
                Links {
                    children: of(0).filter(|child| *child > number).map(digest).collect(),
                    referrers: of(1).map(digest).collect(),
                    tags: of(2).map(|other| (Tag::attached(&digest(number), "sig"), digest(other))).collect(),
                }
            };
            let number_of = |wanted: &Digest| (0..graph.len()).find(|number| digest(*number) == *wanted);
            let (mut walk, mut stored) = (Walk::new([digest(0)]), BTreeSet::new());
            while let Some(step) = walk.step() {
                let is_settled = |digest: &Digest| stored.contains(digest) || number_of(digest).is_none();
                match step {
                    Step::Read(read) => number_of(&read).into_iter().for_each(|number| walk.follow(read, links(number))),
                    Step::Store(digest) => {
                        assert!(links(number_of(&digest).unwrap()).children.iter().all(is_settled));
                        assert!(stored.insert(digest));
                    }
                    Step::Tag(_, digest) => assert!(is_settled(&digest)),
                }
            }
            assert!(stored.contains(&digest(0)));
            for Links { children, referrers, tags } in stored.iter().flat_map(number_of).map(links) {
                let mut linked = children.into_iter().chain(referrers).chain(tags.into_iter().map(|(_, digest)| digest));
                assert!(linked.all(|digest| stored.contains(&digest) || number_of(&digest).is_none()));
            }
        }
    }
}
