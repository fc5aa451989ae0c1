//! Which commands a cluster of several versions may use: those that every member knows.
//!
//! A program knows everything through its [`FEATURE_LEVEL`](crate::profile::FEATURE_LEVEL) and registers with it. The level in
//! force is that of the cluster: it rises when every member has registered with more, and never falls. What is new in
//! commands and records gets the next level, until a release has gone out with it; whoever adds a command says so here.

use proto::resource::UpgradeHold;

use crate::command::{Command, Precondition, PutManifest};
use crate::ids::NodeId;
use crate::profile::NodeProfile;
use crate::query;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

/// The level of the first programs, and of clusters that say nothing of one.
pub const FIRST_LEVEL: u32 = 1;

/// From this level on every node can parse irregular manifests, and stores artifact types verbatim.
pub const IRREGULAR_MANIFESTS_LEVEL: u32 = 3;

/// From this level on there are resources and events, and every node enforces logins.
pub const RESOURCES_LEVEL: u32 = 3;

/// From this level on object storage can be a holder.
pub const BUCKET_LEVEL: u32 = 3;

/// From this level on every node enforces exemptions, removals of users and bound sign-on names, keeps the media type of
/// protected manifests, retains administrative events apart from those of pushes, and records the host of a push and the time
/// of an imported tag.
pub const GUARDS_LEVEL: u32 = 4;

/// From this level on `apply` hashes the history and records the log time of tag changes, and every node honours the overlap of
/// two CAs.
pub const HISTORY_LEVEL: u32 = 5;

/// From this level on `apply` counts copies by the survival goal, and caps a rule's write copies at its holders.
pub const SURVIVAL_LEVEL: u32 = 5;

/// From this level on an image is deleted in one entry that checks its plan, and a new password ends the tokens of logins.
pub const PLANS_LEVEL: u32 = 5;

/// From this level on every node can parse the names of users and groups that directories allow.
pub const NAMES_LEVEL: u32 = 5;

/// From this level on an index records the platforms that were left out, imported referrers have events, and `apply` keeps
/// what image sets name.
pub const SITES_LEVEL: u32 = 5;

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

/// From this level on an automatic delete carries its cause.
pub(crate) const CAUSES_LEVEL: u32 = 6;

/// From this level on the selections of an image are recorded, and every node serves an upstream's images under its host.
pub const SELECTIONS_LEVEL: u32 = 6;

/// From this level on every leader checks that the other nodes use its bucket, and keeps a reserve there.
pub const BUCKET_PROOFS_LEVEL: u32 = 6;

/// From this level on every leader records the absent edges and relays the offers of route targets, so nodes need not ping
/// every edge.
pub const EDGES_LEVEL: u32 = 6;

/// From this level on, votes and write copies are spread over zones, and the leader records lost zones.
pub(crate) const ZONES_LEVEL: u32 = 7;

/// From this level on, every node refuses pulls of blocked digests.
pub const BLOCKS_LEVEL: u32 = 7;

/// From this level on, every node knows the role `auditor`.
pub const AUDITORS_LEVEL: u32 = 7;

/// From this level on, `apply` writes an event when a quota becomes nearly full.
pub(crate) const QUOTA_WARNINGS_LEVEL: u32 = 7;

/// From this level on, every leader can deliver webhooks in Slack's format, and knows the filter for updated tags.
pub const WEBHOOK_FORMATS_LEVEL: u32 = 7;

/// From this level on, every node reads a scan result together with its status, and purges both with the manifest.
pub const SCAN_STATUS_LEVEL: u32 = 7;

/// From this level on, every node lets a scan rule ignore the findings that have no fix.
pub const UNFIXED_LEVEL: u32 = 7;

/// From this level on, a recorded event can name an image and its tags.
pub const REFUSAL_EVENTS_LEVEL: u32 = 7;

/// From this level on, a client with the role `create` may move the tags of signatures and other attachments.
pub(crate) const ATTACHMENT_TAGS_LEVEL: u32 = 7;

/// From this level on, `apply` limits the blobs that are uploaded under a quota and that no manifest references.
pub(crate) const QUOTA_UPLOADS_LEVEL: u32 = 8;

/// The level of the kinds `scan-source` and `sso-login`. A release that supports it also enforces `http.open`.
pub const CLOSED_LEVEL: u32 = 8;

/// The level of the kind `sync-agreement`, and of the fields by which retention, scan and sync rules opt out of their
/// safe defaults.
pub const OPT_OUTS_LEVEL: u32 = 8;

/// From this level on, nodes scan the repositories that are confined to their region if the leader is elsewhere.
pub const REGIONAL_SCANS_LEVEL: u32 = 8;

crate::plain_kind! {
    /// A resource, so that version 0.3.0 stores it although it does not understand it.
    pub Hold(UpgradeHold) = "upgrade-hold",
    fn summary(hold: &UpgradeHold) -> String {
        format!("feature level {}", hold.level)
    }
}

/// Whether an operator's hold keeps the cluster below `level`.
pub fn is_held_below(view: &dyn MetadataView, level: u32) -> Result<bool, ViewError> {
    Ok(resource::get::<Hold>(view, SINGLETON)?.is_some_and(|hold| hold.body.level < level))
}

/// The level of a resource, which is higher if it sets what version 0.2.0 would ignore.
pub fn guards_if(is_new: bool) -> u32 {
    if is_new {
        GUARDS_LEVEL
    } else {
        RESOURCES_LEVEL
    }
}

/// Whether the cluster has activated `level`.
pub fn is_active(view: &dyn MetadataView, level: u32) -> Result<bool, ViewError> {
    Ok(query::cluster(view)?.is_some_and(|cluster| cluster.feature_level >= level))
}

fn level_of_manifest(put: &PutManifest) -> u32 {
    if !put.left_out.is_empty() {
        SITES_LEVEL
    } else if !put.host.is_empty() || put.source_time.is_some() {
        GUARDS_LEVEL
    } else if put.facts.artifact_type.iter().any(|kind| !kind.is_bare()) {
        IRREGULAR_MANIFESTS_LEVEL
    } else if matches!(put.precondition, Precondition::CreateOnly(_)) {
        RESOURCES_LEVEL
    } else {
        FIRST_LEVEL
    }
}

impl Command {
    /// The level that has to be in force before it is proposed.
    pub fn feature_level(&self) -> u32 {
        match self {
            Command::PutManifest(put) => level_of_manifest(put),
            Command::CommitBlob(commit) if commit.holders.contains(&NodeId::BUCKET) => BUCKET_LEVEL,
            Command::AddPlacements(add)
                if add.placements.iter().any(|one| one.node == NodeId::BUCKET) =>
            {
                BUCKET_LEVEL
            }
            Command::Publish(publish) if publish.removes_tags => PLANS_LEVEL,
            Command::Publish(publish)
                if publish.manifests.iter().any(|put| !put.left_out.is_empty()) =>
            {
                SITES_LEVEL
            }
            Command::Publish(publish) if publish.needs_guards() => GUARDS_LEVEL,
            Command::ExpireTags(expire)
                if expire.overrides_owners || !expire.untagged.is_empty() =>
            {
                GUARDS_LEVEL
            }
            Command::RemoveLinks(_) | Command::LeaveBucket(_) => GUARDS_LEVEL,
            Command::ForgetTags(_) => HISTORY_LEVEL,
            Command::Authorized(_, command) => command.feature_level().max(GUARDS_LEVEL),
            Command::Caused(_, command) => command.feature_level().max(CAUSES_LEVEL),
            Command::PutResource(put) => put.feature_level.max(RESOURCES_LEVEL),
            Command::ChangeResources(change) => {
                let levels = change.puts.iter().map(|put| put.feature_level);
                levels.fold(RESOURCES_LEVEL, u32::max)
            }
            Command::RecordEvent(event) if !(event.digest.is_empty() && event.tags.is_empty()) => {
                REFUSAL_EVENTS_LEVEL
            }
            Command::DeleteResource(_)
            | Command::RecordEvent(_)
            | Command::CountQuota(_)
            | Command::ExpireTags(_)
            | Command::StageBlob(_)
            | Command::Publish(_) => RESOURCES_LEVEL,
            Command::InitializeCluster(_)
            | Command::SetReplication(_)
            | Command::RegisterNode(_)
            | Command::OpenTickets(_)
            | Command::RenewTickets(_)
            | Command::CloseTickets(_)
            | Command::CommitBlob(_)
            | Command::MountBlob(_)
            | Command::TouchBlob(_)
            | Command::UnlinkBlob(_)
            | Command::DeleteManifest(_)
            | Command::DeleteTag(_)
            | Command::AddPlacements(_)
            | Command::DropPlacement(_)
            | Command::ReportLost(_)
            | Command::Tick(_)
            | Command::GcStep(_)
            | Command::DeleteBlobs(_)
            | Command::PauseGc(_)
            | Command::ResumeGc
            | Command::CollectManifests(_)
            | Command::RestoreManifest(_)
            | Command::RestoreTag(_)
            | Command::SetNodeState(_)
            | Command::RemoveNode(_)
            | Command::RecoverCluster(_) => FIRST_LEVEL,
            Command::SetPlacementRules(_) | Command::RecountLinks(_) | Command::RedeemToken(_) => 2,
            // It brings a level into force. Whoever proposes it has made sure that every member knows it.
            Command::RaiseFeatureLevel(_) => FIRST_LEVEL,
        }
    }
}

/// Whether a program that says it knows `known` knows everything through `level`. The first ones say nothing.
pub fn knows(known: u32, level: u32) -> bool {
    known.max(FIRST_LEVEL) >= level
}

impl NodeProfile {
    /// Whether the node's program knows everything through `level`.
    pub fn knows(&self, level: u32) -> bool {
        knows(self.feature_level, level)
    }
}
