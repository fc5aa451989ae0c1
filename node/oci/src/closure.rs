//! The closure of an image: its platforms and nested indexes, their blobs, their referrers and cosign's tags.
//!
//! Everything that copies or keeps an image walks it here. The caller does the reading, so a walk works on any store.

use std::collections::{HashSet, VecDeque};

use crate::{Descriptor, Digest, Manifest, Tag};

/// The nesting of indexes that a copy accepts. It holds each of them in memory until its children are stored.
pub const DEPTH_MAX: usize = 16;

/// What a store knows about one manifest.
#[derive(Clone, Debug, Default)]
pub struct Links {
    /// The manifests that it lists.
    pub children: Vec<Digest>,
    /// The manifests whose subject it is.
    pub referrers: Vec<Digest>,
    /// The tags that [name it](Tag::attachment), with their manifests.
    pub tags: Vec<(Tag, Digest)>,
}

/// What the caller does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Look the manifest up and, if it exists, call [`Walk::follow`].
    Read(Digest),
    /// Everything that the manifest lists has been stored, or does not exist.
    Store(Digest),
    /// The manifest of this attached tag has been stored, if it exists.
    Tag(Tag, Digest),
}

/// Reads each manifest once, without recursion.
#[derive(Debug, Default)]
pub struct Walk {
    stack: Vec<Step>,
    /// Roots and attachments wait for an empty stack: one of them may list an index that is still on it.
    later: VecDeque<Step>,
    seen: HashSet<Digest>,
}

impl Walk {
    /// Starts at these manifests.
    pub fn new(roots: impl IntoIterator<Item = Digest>) -> Walk {
        Walk {
            later: roots.into_iter().map(Step::Read).collect(),
            ..Walk::default()
        }
    }

    /// Answers the last [`Step::Read`].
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

    /// The manifests read so far, and the steps that wait.
    pub fn size(&self) -> usize {
        self.seen.len() + self.stack.len() + self.later.len()
    }

    /// `None` at the end.
    pub fn step(&mut self) -> Option<Step> {
        loop {
            match self.stack.pop().or_else(|| self.later.pop_front())? {
                Step::Read(digest) if !self.seen.insert(digest) => {}
                step => return Some(step),
            }
        }
    }
}

/// How much of an index a store has. `docker save` and caches keep only the platforms that were pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completeness {
    /// Everything; also of an image.
    Whole,
    /// It lacks this many manifests, but has an image.
    Sparse(usize),
    /// It has no image. This is the first manifest that it lacks.
    Hollow(Digest),
}

impl Manifest {
    /// The blobs that a copy carries, each once. A nondistributable layer (`false`) travels only if the source has it.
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

    /// Judges a store that has the listed manifests for which `is_present` holds.
    pub fn completeness(&self, is_present: impl Fn(&Digest) -> bool) -> Completeness {
        let (present, absent): (Vec<_>, Vec<_>) = self
            .manifests()
            .partition(|child| is_present(&child.digest));
        // BuildKit's attestations are no images.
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
