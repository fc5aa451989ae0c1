//! Implements blocks. A block is a rule that refuses every pull of one digest. Unlike scan and signature rules, a block
//! has no exceptions. See design decision 79.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use metadata::feature_level::BLOCKS_LEVEL;
use metadata::ids::LogIndex;
use metadata::imageset::{self, Standing};
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use metadata::{policy, query};
use oci::{Digest, Platforms, RepositoryName, glob_matches};
use parking_lot::Mutex;
use proto::resource::{Block, SetMember};

type Read<T> = Result<T, ViewError>;

/// The maximum number of manifests below an index that are checked.
pub const LISTED_MAX: usize = 1024;
const REASON_MAX_CHARS: usize = 200;
/// The maximum number of manifests below a blocked index. The number is limited because every node keeps all blocked
/// digests in memory.
pub const PLATFORMS_MAX: usize = 128;

metadata::plain_kind! {
    /// Blocks, named by their repository pattern and their digest.
    pub Blocks(Block) = "block",
    const FEATURE_LEVEL: u32 = BLOCKS_LEVEL;
    fn validate(name: &str, block: &Block) -> Result<(), Invalid> {
        validate(name, block)
    }
    fn summary(block: &Block) -> String {
        block.reason.clone()
    }
}

fn validate(name: &str, block: &Block) -> Result<(), Invalid> {
    let (repositories, digest) = policy::patterns(name);
    repositories.parse::<RepositoryPattern>()?;
    Digest::parse(digest).map_err(|error| Invalid(format!("digest: {error}")))?;
    let length = block.reason.chars().count();
    let problem = if !(1..=REASON_MAX_CHARS).contains(&length)
        || input::printable(&block.reason) != block.reason
    {
        format!("reason: expected one line of 1 to {REASON_MAX_CHARS} characters")
    } else if !block.by_owner && repositories != "*" {
        "repositories: an administrator's block covers every repository, so this field must be *"
            .to_owned()
    } else if block.platforms.len() > PLATFORMS_MAX {
        format!("the index has more than {PLATFORMS_MAX} child manifests; block them one by one")
    } else {
        return Ok(());
    };
    Err(Invalid(problem))
}

/// Returns true if any block covers the repository.
pub fn covers(view: &dyn MetadataView, name: &RepositoryName) -> Read<bool> {
    // Most clusters have no blocks, so check for that first with a single key lookup.
    Ok(!resource::list::<Blocks>(view, "", None, 1)?.is_empty()
        && policy::find_overlapping::<Blocks>(view, name.as_str(), |_| true)?.is_some())
}

struct Entry {
    repositories: String,
    /// The digest that the block names. If the block names an index, the same entry is also stored under the digest of
    /// each platform of that index.
    root: Digest,
    reason: String,
    by_owner: bool,
}

/// All blocks of the cluster, indexed by the digests that they refuse.
pub struct Blocked {
    revision: LogIndex,
    by_digest: HashMap<Digest, Vec<Arc<Entry>>>,
}

impl Blocked {
    /// Reads all blocks. `view` may be a simulated state that contains unsaved blocks.
    pub fn load(view: &dyn MetadataView) -> Read<Blocked> {
        let mut by_digest = HashMap::<Digest, Vec<Arc<Entry>>>::new();
        resource::select::<Blocks, ()>(view, None, 1, |block| {
            let (repositories, digest) = policy::patterns(&block.name);
            let entry = Arc::new(Entry {
                repositories: repositories.to_owned(),
                root: Digest::parse(digest).ok()?,
                reason: block.body.reason,
                by_owner: block.body.by_owner,
            });
            let platforms = block
                .body
                .platforms
                .iter()
                .flat_map(|text| Digest::parse(text));
            for digest in platforms.chain([entry.root]) {
                by_digest.entry(digest).or_default().push(entry.clone());
            }
            None
        })?;
        Ok(Blocked {
            revision: resource::revision(view)?,
            by_digest,
        })
    }

    /// Returns the reason for refusing a pull of `pulled`, if a block in the repository covers `part`. `part` is either
    /// `pulled` itself or one of its child manifests.
    pub fn reason(&self, name: &RepositoryName, pulled: Digest, part: Digest) -> Option<String> {
        let entries = self.by_digest.get(&part)?.iter();
        let covering = entries.filter(|entry| glob_matches(&entry.repositories, name.as_str()));
        let entry = covering.min_by_key(|entry| (entry.by_owner, entry.root != pulled))?;
        let who = if entry.by_owner {
            "an owner"
        } else {
            "an administrator"
        };
        let what = if entry.root == pulled {
            "the image".to_owned()
        } else if entry.root == part {
            format!("the image's platform {part}")
        } else if part == pulled {
            format!("the index {}, which lists this image", entry.root)
        } else {
            format!(
                "the index {}, which shares the platform {part} with this image",
                entry.root
            )
        };
        Some(format!("{who} has blocked {what}: {}", entry.reason))
    }

    /// Like [`imageset::standing`], but a blocked image counts as missing, because no client can pull it.
    pub fn standing(
        &self,
        view: &dyn MetadataView,
        member: &SetMember,
        platforms: &Platforms,
    ) -> Read<Standing> {
        let standing = imageset::standing(view, member, platforms)?;
        let image = imageset::image_of(member).filter(|_| matches!(standing, Standing::Ready));
        let refusal = image.map(|(name, digest)| self.refusal(view, &name, &name, digest));
        Ok(refusal
            .transpose()?
            .flatten()
            .map_or(standing, Standing::Missing))
    }

    /// Checks a manifest against the blocks that apply to the repository `covered`. Returns the reason for refusing the
    /// manifest, or `None` if no block refuses it. The manifest and all manifests below it are read from the
    /// repository `stored_in`.
    ///
    /// If any manifest below an index is blocked, the index is refused too. A client that has cached the blocked
    /// platform requests only the index, and could otherwise still run that platform.
    pub fn refusal(
        &self,
        view: &dyn MetadataView,
        stored_in: &RepositoryName,
        covered: &RepositoryName,
        digest: Digest,
    ) -> Read<Option<String>> {
        let (mut pending, mut seen) = (vec![digest], HashSet::new());
        let mut reason = self.reason(covered, digest, digest);
        while reason.is_none()
            && !self.by_digest.is_empty()
            && let Some(index) = pending.pop()
        {
            if seen.len() > LISTED_MAX {
                let mut entries = self.by_digest.values().flatten();
                let is_covered =
                    entries.any(|one| glob_matches(&one.repositories, covered.as_str()));
                return Ok(is_covered.then(|| {
                    format!("the index has more than {LISTED_MAX} manifests, which is too many to check for blocked ones")
                }));
            }
            let children = query::references(view, stored_in, &index)?
                .unwrap_or_default()
                .manifests;
            reason = children
                .iter()
                .find_map(|child| self.reason(covered, digest, *child));
            pending.extend(children.into_iter().filter(|child| seen.insert(*child)));
        }
        Ok(reason)
    }
}

/// Keeps the blocks in memory, and reads them again only after a resource has changed.
#[derive(Default)]
pub struct BlockCache(Mutex<Option<Arc<Blocked>>>);

impl BlockCache {
    /// Returns the blocks in `view`.
    pub fn get(&self, view: &dyn MetadataView) -> Read<Arc<Blocked>> {
        let (revision, mut cached) = (resource::revision(view)?, self.0.lock());
        Ok(match &*cached {
            Some(blocked) if blocked.revision == revision => blocked.clone(),
            _ => cached.insert(Arc::new(Blocked::load(view)?)).clone(),
        })
    }
}
