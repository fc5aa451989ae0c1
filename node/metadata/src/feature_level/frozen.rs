//! The levels that only `apply` reads. They are part of the stored format and never change, because every later version
//! must apply an old entry as the version that wrote it did.

/// From this level on `apply` hashes the history and records the log time of tag changes, and every node honours the overlap of
/// two CAs.
pub(crate) const HISTORY_LEVEL: u32 = 5;

/// From this level on `apply` counts copies by the survival goal, and caps a rule's write copies at its holders.
pub(crate) const SURVIVAL_LEVEL: u32 = 5;

/// From this level on an index records the platforms that were left out, imported referrers have events, and `apply` keeps
/// what image sets name.
pub(crate) const SITES_LEVEL: u32 = 5;

/// From this level on the event of a deleted manifest names the tags that went with it.
pub(crate) const DELETED_TAGS_LEVEL: u32 = 6;

/// From this level on a manifest needs a copy of each blob outside the lost regions.
pub(crate) const PRESENT_COPY_LEVEL: u32 = 6;

/// From this level on a machine that has rejoined under a new ID counts once towards a rule's write copies.
pub(crate) const REJOINED_HOLDER_LEVEL: u32 = 6;

/// From this level on a draining holder does not count towards the write copies of a rule that can do without it.
pub(crate) const DRAINING_HOLDER_LEVEL: u32 = 6;

/// From this level on `apply` records the gaps of the history.
pub(crate) const HISTORY_GAPS_LEVEL: u32 = 6;

/// From this level on, a client with the role `create` may move the tags of signatures and other attachments.
pub(crate) const ATTACHMENT_TAGS_LEVEL: u32 = 7;

/// From this level on, `apply` writes an event when a quota becomes nearly full.
pub(crate) const QUOTA_WARNINGS_LEVEL: u32 = 7;

/// From this level on, `apply` limits the blobs that are uploaded under a quota and that no manifest references.
pub(crate) const QUOTA_UPLOADS_LEVEL: u32 = 8;
