//! Which commands a cluster of several versions may use: those that every member knows.
//!
//! A program knows everything through its [`FEATURE_LEVEL`](crate::profile::FEATURE_LEVEL) and registers with it. The level in
//! force is that of the cluster: it rises when every member has registered with more, and never falls. What is new in
//! commands and records gets the next level, until a release has gone out with it; whoever adds a command says so here.

mod frozen;

use proto::resource::UpgradeHold;

pub(crate) use self::frozen::{
    ATTACHMENT_TAGS_LEVEL, DELETED_TAGS_LEVEL, DRAINING_HOLDER_LEVEL, HISTORY_GAPS_LEVEL,
    HISTORY_LEVEL, PRESENT_COPY_LEVEL, QUOTA_UPLOADS_LEVEL, QUOTA_WARNINGS_LEVEL,
    REJOINED_HOLDER_LEVEL, SITES_LEVEL, SURVIVAL_LEVEL,
};
use crate::command::Command;
use crate::ids::NodeId;
use crate::profile::NodeProfile;
use crate::query;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

/// The level of the first programs, and of clusters that say nothing of one.
pub const FIRST_LEVEL: u32 = 1;

/// The lowest level at which this version accepts pushes and new rules. Below it, a cluster can still serve pulls, repair
/// copies, remove members and recover. See decision 22.
pub const FLOOR: u32 = 6;

/// From this level on there are resources and events, and every node enforces logins.
pub const RESOURCES_LEVEL: u32 = 3;

/// From this level on every node enforces exemptions, removals of users and bound sign-on names, keeps the media type of
/// protected manifests, retains administrative events apart from those of pushes, and records the host of a push and the time
/// of an imported tag.
pub const GUARDS_LEVEL: u32 = 4;

/// From this level on every leader checks that the other nodes use its bucket, and keeps a reserve there.
pub const BUCKET_PROOFS_LEVEL: u32 = 6;

/// From this level on, votes and write copies are spread over zones, and the leader records lost zones.
pub(crate) const ZONES_LEVEL: u32 = 7;

/// From this level on, every node refuses pulls of blocked digests.
pub const BLOCKS_LEVEL: u32 = 7;

/// From this level on, every node knows the role `auditor`.
pub const AUDITORS_LEVEL: u32 = 7;

/// From this level on, every leader can deliver webhooks in Slack's format, and knows the filter for updated tags.
pub const WEBHOOK_FORMATS_LEVEL: u32 = 7;

/// From this level on, every node reads a scan result together with its status, and purges both with the manifest.
pub const SCAN_STATUS_LEVEL: u32 = 7;

/// From this level on, every node lets a scan rule ignore the findings that have no fix.
pub const UNFIXED_LEVEL: u32 = 7;

/// From this level on, a recorded event can name an image and its tags.
pub const REFUSAL_EVENTS_LEVEL: u32 = 7;

/// The level of the kinds `scan-source` and `sso-login`. A release that supports it also enforces `http.open`.
pub const CLOSED_LEVEL: u32 = 8;

/// The level of the kind `sync-agreement`, and of the fields by which retention, scan and sync rules opt out of their
/// safe defaults.
pub const OPT_OUTS_LEVEL: u32 = 8;

/// From this level on, a repository that is confined to regions is scanned there, even if the leader is elsewhere.
pub const REGIONAL_SCANS_LEVEL: u32 = 8;

/// From this level on, every node refuses writes while maintenance mode is on.
pub const MAINTENANCE_LEVEL: u32 = 8;

/// From this level on, holders report their cluster keys, and every node inherits those that it lacks.
pub const SETTINGS_LEVEL: u32 = 8;

/// The level from which an upstream's URL may have a path. Older nodes refuse such a URL.
pub const UPSTREAM_PATHS_LEVEL: u32 = 8;

/// The level of daily figures, of the records of pullers, logins and source commits, and of READMEs.
pub const FIGURES_LEVEL: u32 = 8;

crate::plain_kind! {
    /// Keeps the level from rising. The leader raises a hold that is below [`FLOOR`], so this kind must be writable there.
    pub Hold(UpgradeHold) = "upgrade-hold",
    const FEATURE_LEVEL: u32 = RESOURCES_LEVEL;
    fn summary(hold: &UpgradeHold) -> String {
        format!("feature level {}", hold.level)
    }
}

/// Whether an operator's hold keeps the cluster below `level`.
pub fn is_held_below(view: &dyn MetadataView, level: u32) -> Result<bool, ViewError> {
    Ok(resource::get::<Hold>(view, SINGLETON)?.is_some_and(|hold| hold.body.level < level))
}

/// Whether the cluster has activated `level`.
pub fn is_active(view: &dyn MetadataView, level: u32) -> Result<bool, ViewError> {
    Ok(query::cluster(view)?.is_some_and(|cluster| cluster.feature_level >= level))
}

impl Command {
    /// The level that has to be in force before it is proposed.
    pub fn feature_level(&self) -> u32 {
        match self {
            Command::CommitBlob(commit) if commit.holders.contains(&NodeId::BUCKET) => FLOOR,
            Command::AddPlacements(add)
                if add.placements.iter().any(|one| one.node == NodeId::BUCKET) =>
            {
                FLOOR
            }
            Command::Authorized(_, command) | Command::Caused(_, command) => {
                command.feature_level().max(FLOOR)
            }
            Command::PutResource(put) => put.feature_level.max(RESOURCES_LEVEL),
            Command::ChangeResources(change) => {
                let levels = change.puts.iter().map(|put| put.feature_level);
                levels.fold(RESOURCES_LEVEL, u32::max)
            }
            Command::RecordEvent(event) if !(event.digest.is_empty() && event.tags.is_empty()) => {
                REFUSAL_EVENTS_LEVEL
            }
            Command::DeleteResource(_) | Command::RecordEvent(_) => RESOURCES_LEVEL,
            Command::PutManifest(_)
            | Command::Publish(_)
            | Command::StageBlob(_)
            | Command::CountQuota(_)
            | Command::ExpireTags(_)
            | Command::ForgetTags(_)
            | Command::RemoveLinks(_)
            | Command::LeaveBucket(_)
            | Command::SetPlacementRules(_)
            | Command::RecountLinks(_)
            | Command::RedeemToken(_) => FLOOR,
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
