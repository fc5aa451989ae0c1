//! Everything that can be asked of the replicated state.
//!
//! A command carries all that `apply` needs: facts parsed from user content, chosen holders, wanted
//! preconditions. `apply` never parses, never asks a clock, and decides every precondition itself.

use bytes::Bytes;
use oci::{Descriptor, Digest, MediaType, RepositoryName, Tag};
use std::collections::BTreeMap;

use crate::ids::{NodeId, TicketId};
use crate::profile::NodeProfile;

mod gc;
mod join;
mod placement;
mod policy;
mod publish;
mod resource;

pub use gc::{
    CollectManifests, CondemnedBlob, DeleteBlobs, DeletedTag, ForgetTags, GcLimits, GcStep,
    PauseGc, RemoveLinks, RestoreManifest, RestoreTag, UnneededManifest, UnreferencedLink,
};
pub use join::RedeemToken;
pub use placement::{
    AddPlacements, DropPlacement, Placement, RecountLinks, ReportLost, SetPlacementRules,
};
pub use policy::{ChangeResources, ExpireTags};
pub use publish::{Publish, TagUpdate, TagUpdates};
pub use resource::{DeleteResource, PutResource, RecordEvent};

/// A change of the replicated state.
// Commands are handled one at a time: a box around the largest would only add an allocation.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// First command of every cluster.
    InitializeCluster(InitializeCluster),
    /// Sets how many copies blobs get.
    SetReplication(SetReplication),
    /// Makes a node known, or updates its addresses.
    RegisterNode(RegisterNode),
    /// Opens a block of tickets.
    OpenTickets(OpenTickets),
    /// Moves the deadline of open tickets.
    RenewTickets(RenewTickets),
    /// Closes tickets whose bytes are no longer in flight.
    CloseTickets(CloseTickets),
    /// Makes an uploaded blob visible in a repository.
    CommitBlob(CommitBlob),
    /// Links an existing blob into another repository.
    MountBlob(MountBlob),
    /// Restarts the grace of an unreferenced blob (protocols.md section 4, step 4).
    TouchBlob(TouchBlob),
    /// Removes a blob from a repository.
    UnlinkBlob(UnlinkBlob),
    /// Stores a manifest and moves tags to it.
    PutManifest(PutManifest),
    /// Removes a manifest and every tag that points to it.
    DeleteManifest(DeleteManifest),
    /// Removes a tag.
    DeleteTag(DeleteTag),
    /// Counts more copies of blobs.
    AddPlacements(AddPlacements),
    /// Stops counting a surplus copy.
    DropPlacement(DropPlacement),
    /// Stops counting a copy that is gone or damaged.
    ReportLost(ReportLost),
    /// Advances log time.
    Tick(Tick),
    /// Moves what is due through the stages of garbage collection.
    GcStep(GcStep),
    /// Deletes condemned blobs: the last stage, which a verifier must have agreed to.
    DeleteBlobs(DeleteBlobs),
    /// Stops garbage collection; steps that are under way become stale.
    PauseGc(PauseGc),
    /// Lets garbage collection go on.
    ResumeGc,
    /// Deletes manifests that nothing needs.
    CollectManifests(CollectManifests),
    /// Brings a deleted manifest back.
    RestoreManifest(RestoreManifest),
    /// Brings a deleted tag back.
    RestoreTag(RestoreTag),
    /// Says whether a node is down, or drains.
    SetNodeState(SetNodeState),
    /// Forgets a node for good.
    RemoveNode(RemoveNode),
    /// Goes on under another name after the quorum was lost.
    RecoverCluster(RecoverCluster),
    /// Says where the blobs of which repositories have copies.
    SetPlacementRules(SetPlacementRules),
    /// Counts links under the rules that their repositories have now.
    RecountLinks(RecountLinks),
    /// Lets the cluster use newer commands and records.
    RaiseFeatureLevel(RaiseFeatureLevel),
    /// Uses a join token.
    RedeemToken(RedeemToken),
    /// Creates or replaces a resource.
    PutResource(PutResource),
    /// Deletes a resource.
    DeleteResource(DeleteResource),
    /// Adds an event and changes nothing else.
    RecordEvent(RecordEvent),
    /// Stores an uploaded blob for a later [`Publish`], without making it visible.
    StageBlob(CommitBlob),
    /// Makes many manifests and tags visible at once.
    Publish(Publish),
    /// Writes and deletes many resources at once.
    ChangeResources(ChangeResources),
    /// One bounded step of counting for the quota with this ID, or of forgetting it.
    CountQuota(String),
    /// Moves all blobs from the bucket to the disks; false takes that back.
    LeaveBucket(bool),
    /// Removes unreferenced links ahead of time.
    RemoveLinks(RemoveLinks),
    /// Deletes the histories of deleted tags.
    ForgetTags(ForgetTags),
    /// Deletes tags that retention does not keep.
    ExpireTags(ExpireTags),
    /// Another command, which is rejected unless the resources are still at the revision that allowed it. Never nested.
    Authorized(crate::ids::LogIndex, Box<Command>),
    /// Another command, with who is behind its deletes. Never nested.
    Caused(crate::keep::Deleter, Box<Command>),
}

impl Command {
    /// The change itself, without [`Command::Authorized`] or [`Command::Caused`] around it.
    pub fn inner(&self) -> &Command {
        match self {
            Command::Authorized(_, command) | Command::Caused(_, command) => command.inner(),
            command => command,
        }
    }

    /// The name of the variant, for logs.
    pub fn name(&self) -> String {
        /// Ends the formatting after the first word: the rest may be megabytes.
        struct First(String);
        impl std::fmt::Write for First {
            fn write_str(&mut self, word: &str) -> std::fmt::Result {
                self.0.push_str(word);
                Err(std::fmt::Error)
            }
        }
        let mut name = First(String::new());
        let _ = std::fmt::write(&mut name, format_args!("{:?}", self.inner()));
        name.0
    }
}

/// Fixes what is true for the life of a cluster. Accepted once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitializeCluster {
    /// Random name of this cluster (32 hexadecimal digits).
    pub cluster_id: String,
    /// Signs upload ids on every node (invariant I14). 32 random bytes.
    pub upload_key: Bytes,
    /// Copies a blob converges to (R).
    pub copies: u32,
    /// Copies that must be durable before a push is acknowledged (W).
    pub write_copies: u32,
}

/// Changes R and W.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetReplication {
    /// Copies a blob converges to (R).
    pub copies: u32,
    /// Copies that must be durable before a push is acknowledged (W).
    pub write_copies: u32,
}

/// Makes a node known. The same node may register again with new addresses or another profile, never with another disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterNode {
    /// Which node.
    pub node: NodeId,
    /// Where clients and other nodes reach its HTTP front, `host:port`.
    pub http_address: String,
    /// Where other nodes reach its gRPC services, `host:port`.
    pub grpc_address: String,
    /// Random name of its data directory: a wiped or copied disk has another one.
    pub disk_id: String,
    /// Where it stands, and what it does.
    pub profile: NodeProfile,
}

/// What a ticket protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TicketKind {
    /// Bytes a client uploads.
    Upload,
    /// A further copy of a committed blob.
    Repair,
    /// Blobs of an archive being imported.
    Import,
    /// Every blob of the state: while one is open, no blob is deleted. For a backup.
    Export,
}

/// Opens `count` tickets for a node: the ids are `TicketId::new(index of this entry, 0..count)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenTickets {
    /// What they protect.
    pub kind: TicketKind,
    /// Whose bytes they protect.
    pub node: NodeId,
    /// 1 to `TICKETS_PER_ENTRY`.
    pub count: u32,
    /// Log time until they expire, in milliseconds.
    pub ttl_ms: u64,
}

/// Moves the deadline of open tickets to now + `ttl_ms`; closed ones stay closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewTickets {
    /// At most 4,096.
    pub tickets: Vec<TicketId>,
    /// Log time until they expire, in milliseconds.
    pub ttl_ms: u64,
}

/// Closes tickets; closing a closed one is no error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloseTickets {
    /// At most 4,096.
    pub tickets: Vec<TicketId>,
}

/// Accepted while the ticket is open, the size agrees with what is known, and at least W distinct
/// registered nodes hold the blob. Closes the ticket and opens a repair ticket for stragglers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitBlob {
    /// The upload ticket under which the holders pinned the bytes.
    pub ticket: TicketId,
    /// Where the blob becomes visible; created when unknown.
    pub repository: RepositoryName,
    /// Its content.
    pub digest: Digest,
    /// Its length.
    pub size_bytes: u64,
    /// Nodes on which it is durable and pinned.
    pub holders: Vec<NodeId>,
    /// Nodes that still receive it; their copies may be added under the repair ticket.
    pub stragglers: u32,
}

/// Accepted when the source links the blob; without a source, when any repository does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountBlob {
    /// Source repository.
    pub from: Option<RepositoryName>,
    /// Target repository; created when unknown.
    pub repository: RepositoryName,
    /// Which blob.
    pub digest: Digest,
}

/// Accepted when the repository links the blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TouchBlob {
    /// Where.
    pub repository: RepositoryName,
    /// Which blob.
    pub digest: Digest,
}

/// Accepted when the repository links the blob and no manifest of it names the blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlinkBlob {
    /// Where.
    pub repository: RepositoryName,
    /// Which blob.
    pub digest: Digest,
}

/// What must hold of every tag of a push, decided at apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Precondition {
    /// Nothing.
    #[default]
    None,
    /// `If-Match: "<digest>"`: the tag points to one of these digests.
    Matches(Vec<Digest>),
    /// `If-Match: *`: the tag exists.
    Exists,
    /// `If-None-Match: *`: the tag does not exist.
    Absent,
    /// The inner precondition holds, and no existing tag moves: the pusher may not overwrite.
    CreateOnly(Box<Precondition>),
}

impl Precondition {
    /// Returns true if the precondition holds of a tag that points to `current`.
    pub fn holds(&self, current: Option<Digest>) -> bool {
        match self {
            Precondition::None => true,
            Precondition::Matches(digests) => {
                current.is_some_and(|current| digests.contains(&current))
            }
            Precondition::Exists => current.is_some(),
            Precondition::Absent => current.is_none(),
            // Whether a push moves the tag depends on its manifest, and is checked there.
            Precondition::CreateOnly(inner) => inner.holds(current),
        }
    }
}

/// What a manifest says, parsed by the proposer so that `apply` need not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestFacts {
    /// Whether it is an image index (or Docker manifest list).
    pub is_index: bool,
    /// Blobs that must be linked in the repository, without duplicates, in order.
    pub blobs: Vec<ManifestReference>,
    /// Child manifests that must exist in the repository, without duplicates, in order.
    pub manifests: Vec<ManifestReference>,
    /// The manifest this one refers to; it need not exist.
    pub subject: Option<Digest>,
    /// Effective artifact type (spec: `artifactType`, else the config's media type).
    pub artifact_type: Option<MediaType>,
    /// Annotations as listed to clients of the referrers API.
    pub annotations: BTreeMap<String, String>,
}

/// One blob or manifest named by a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestReference {
    /// Its content.
    pub digest: Digest,
    /// The length the descriptor claims.
    pub size_bytes: u64,
}

impl From<&Descriptor> for ManifestReference {
    fn from(descriptor: &Descriptor) -> Self {
        ManifestReference {
            digest: descriptor.digest,
            size_bytes: descriptor.size_bytes,
        }
    }
}

/// Accepted when every named blob is linked here with W copies, every child manifest is here (unless the command
/// allows gaps), and the precondition holds for every tag. All tags move, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutManifest {
    /// Where; created when unknown.
    pub repository: RepositoryName,
    /// Digest of `body`, in the algorithm the client chose.
    pub digest: Digest,
    /// Served as Content-Type.
    pub media_type: MediaType,
    /// The exact bytes pushed.
    pub body: Bytes,
    /// What the body says.
    pub facts: ManifestFacts,
    /// Tags to move, without duplicates.
    pub tags: Vec<Tag>,
    /// What must hold of each of them.
    pub precondition: Precondition,
    /// Whether child manifests may be missing. Carried by the command, because every node has to decide alike
    /// whatever its own configuration says.
    pub allows_missing_manifests: bool,
    /// Of a filtered index: the children of platforms that were not wanted, which may be missing. Needs feature level 5.
    pub left_out: Vec<Digest>,
    /// The registry's host as the client named it, for notifications; empty below feature level 4.
    pub host: String,
    /// When the tags were set where they are copied from; zero: unknown. From feature level 4.
    pub source_time: Option<crate::ids::Timestamp>,
}

/// Accepted when the manifest exists. It can be restored until garbage collection purges it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteManifest {
    /// Where.
    pub repository: RepositoryName,
    /// Which manifest.
    pub digest: Digest,
}

/// Accepted when the tag exists and the precondition holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteTag {
    /// Where.
    pub repository: RepositoryName,
    /// Which tag.
    pub tag: Tag,
    /// What must hold of it.
    pub precondition: Precondition,
}

/// Advances log time by `elapsed_ms` (at most 20 s) when `previous_sequence` is still the last one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tick {
    /// The tick this one follows; anything else makes it a no-op, which kills duplicates.
    pub previous_sequence: u64,
    /// Monotonic time since the leader applied that tick, in milliseconds.
    pub elapsed_ms: u64,
}

/// What a node's copies are worth. By default it is up, and they count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// They do not count: the leader has not heard of the node for too long.
    pub is_down: bool,
    /// They count for safety, not towards R: an operator lets the node leave, and it gets no new ones.
    pub is_draining: bool,
}

impl NodeState {
    /// Whether its copies count in full.
    pub fn is_up(self) -> bool {
        self == NodeState::default()
    }
}

/// Accepted when the node is registered. The leader says whether it is down, an operator whether it drains. Neither touches
/// what the other said, so it does not matter who comes first, and a node that died while it drained goes on with that when
/// it is back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetNodeState {
    /// Which node.
    pub node: NodeId,
    /// Whether it is down from now on; `None`: as it was.
    pub is_down: Option<bool>,
    /// Whether it drains from now on; `None`: as it was.
    pub is_draining: Option<bool>,
}

impl SetNodeState {
    /// What the leader says.
    pub fn down(node: NodeId, is_down: bool) -> SetNodeState {
        SetNodeState {
            node,
            is_down: Some(is_down),
            is_draining: None,
        }
    }

    /// What an operator says.
    pub fn draining(node: NodeId, is_draining: bool) -> SetNodeState {
        SetNodeState {
            node,
            is_down: None,
            is_draining: Some(is_draining),
        }
    }
}

/// Accepted when no copy is counted on the node, registered or not, and again when it was accepted before. The node never
/// registers again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoveNode {
    /// Which node.
    pub node: NodeId,
}

/// Accepted when every registered node knows the level. One that is in force stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaiseFeatureLevel {
    /// The level in force from then on.
    pub level: u32,
}

/// Accepted when the survivor is registered. Every other node is down from then on: nobody knows what it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverCluster {
    /// A new random name (32 hexadecimal digits): what is left of the old cluster is another one.
    pub cluster_id: String,
    /// The node whose state and log go on.
    pub survivor: NodeId,
}
