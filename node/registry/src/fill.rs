//! The node's side of `clusterctl backup fill`. It lists the blobs that have no copy, chooses nodes for each of them,
//! and tracks a restore whose blobs did not fit on its first node (decision 76).

use std::sync::Arc;

use metadata::command::{ChangeResources, Command};
use metadata::fill::{Absent, Pending};
use metadata::ids::{NodeId, RuleId};
use metadata::pattern::RepositoryPattern;
use metadata::placement::Topology;
use metadata::query::{self, NodeRecord, Unfilled};
use metadata::resource::{self, Invalid, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use proto::resource::{AbsentFromStore, PendingFill};
use replication::error::PeerError;
use replication::objects::ObjectHolder;
use runtime::JobProgress;

use crate::Registry;
use crate::gc::GcError;
use crate::heal::{LossKind, LostBlob};

/// The name under which the restore job and its backlog are reported.
pub const RESTORE_JOB: &str = "restore";
/// The maximum number of [`Absent`] marks that one log entry writes or deletes.
const MARKS_AT_ONCE: usize = 256;

/// An error from one step of `clusterctl backup fill`.
#[derive(Debug, thiserror::Error)]
pub enum FillError {
    /// No repository matches this pattern, which is probably mistyped.
    #[error("no repository matches {0}")]
    NoRepository(String),
    /// A record cannot be stored.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The list of lost blobs cannot be read.
    #[error(transparent)]
    Registry(#[from] crate::error::RegistryError),
    /// The state, the log or the blob directory failed.
    #[error(transparent)]
    Cluster(#[from] GcError),
}

/// A blob without a readable copy, and the nodes that should receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedBlob {
    /// The blob's digest.
    pub digest: Digest,
    /// The blob's size.
    pub size_bytes: u64,
    /// The reachable nodes that may store the blob. The list starts with the nodes that repair would choose.
    pub nodes: Vec<NodeId>,
    /// The number of copies that the blob will have on disks once repair has finished.
    pub copies: u32,
}

/// One page of the blobs to fill in.
#[derive(Clone, Debug)]
pub struct FillPage {
    /// The blobs in the order of their digests. A page can be empty without being the last.
    pub blobs: Vec<PlannedBlob>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Digest>,
    /// The records of all nodes, which the caller needs for their addresses.
    pub nodes: Vec<NodeRecord>,
}

pub(crate) fn start(registry: &Arc<Registry>) {
    let interval = registry.options.get().heal.repair_interval;
    let job = registry.job(RESTORE_JOB, "track the restore", interval);
    let progress = job.progress();
    registry.repeat(job, move |registry| {
        let progress = progress.clone();
        async move { registry.track_restore(&progress).await }
    });
}

impl Registry {
    /// Returns the number of bytes that this node can still store.
    pub async fn room_bytes(&self) -> Result<u64, GcError> {
        let disk = self.blobs.usage().await?;
        let free_bytes = disk
            .free_bytes
            .saturating_add(self.displaceable_bytes().await);
        Ok(free_bytes.saturating_sub(disk.min_free_bytes))
    }

    /// Checks whether this node has room for all blobs of a restored backup that the placement rules allow it to store.
    /// If not, the blobs are left for `clusterctl backup fill` to copy later. Returns the blobs that are left to copy,
    /// or `None` if the caller should send the blobs to this node now.
    pub async fn defer_blobs(&self, backup_id: String) -> Result<Option<Unfilled>, FillError> {
        self.gc_barrier().await?;
        let me = self.log.node_id();
        let needed_bytes: u64 = self.gc_look(|view| {
            let (topology, mut groups) = (Topology::load(view)?, query::blob_groups(view)?);
            groups.retain(|group| group.holders.is_empty() && topology.may_store(&group.rules, me));
            Ok(groups.iter().map(|group| group.held.bytes).sum())
        })?;
        if needed_bytes > self.room_bytes().await? {
            let put = resource::put::<Pending>(SINGLETON, PendingFill { backup_id }, None)?;
            self.gc_propose(put, "").await?;
        }
        self.end_restore_if_done(Unfilled::MARKS_COUNTED_MAX).await
    }

    /// Returns the page of blobs that follows `after`. If `repositories` is not empty, the page includes only
    /// the blobs that are linked in a matching repository.
    pub async fn plan_fill(
        &self,
        after: Option<Digest>,
        repositories: &[RepositoryPattern],
    ) -> Result<FillPage, FillError> {
        if after.is_none() && !repositories.is_empty() {
            let names = self.gc_look(|view| query::repositories(view, None, usize::MAX))?;
            let mut patterns = repositories.iter();
            if let Some(unused) = patterns.find(|one| !names.iter().any(|name| one.matches(name))) {
                return Err(FillError::NoRepository(unused.as_str().to_owned()));
            }
        }
        let lost = self.lost_blobs(after, false).await?;
        let is_wanted = |name: &_| repositories.iter().any(|pattern| pattern.matches(name));
        Ok(self.gc_look(|view| {
            let (topology, mut blobs) = (Topology::load(view)?, Vec::new());
            for blob in &lost.blobs {
                if repositories.is_empty() || query::is_linked_by(view, &blob.digest, is_wanted)? {
                    blobs.push(self.plan_blob(view, &topology, blob)?);
                }
            }
            Ok(FillPage {
                blobs,
                next: lost.next,
                nodes: query::nodes(view)?,
            })
        })?)
    }

    fn plan_blob(
        &self,
        view: &dyn MetadataView,
        topology: &Topology,
        lost: &LostBlob,
    ) -> Result<PlannedBlob, ViewError> {
        let blob = query::blob(view, &lost.digest)?;
        let rules = blob.map(|blob| blob.rule_ids()).unwrap_or_default();
        let order = replication::placement::order(&lost.digest.to_key(), topology, &topology.up());
        let mut nodes = topology.choose(&rules, &[], &order);
        let copies = match self.bucket_for_fill(view, topology, &rules)? {
            // The blob goes to the bucket, but a placement rule may also require copies on disks.
            Some(_) => topology.choose(&rules, &[NodeId::BUCKET], &order).len(),
            None => nodes.len(),
        };
        let others = Vec::from_iter(order.into_iter().filter(|node| !nodes.contains(node)));
        nodes.extend(others);
        nodes.retain(|node| topology.may_store(&rules, *node) && self.reaches(*node));
        if lost.kind == LossKind::Damaged {
            // Only this node knows that its copy is corrupt. Any other node would refuse the blob as not needed, so
            // offer no nodes.
            nodes.clear();
        }
        Ok(PlannedBlob {
            digest: lost.digest,
            size_bytes: lost.size_bytes,
            nodes,
            copies: u32::try_from(copies).unwrap_or(u32::MAX),
        })
    }

    /// Returns the bucket if a restore is pending, and a blob with these placement rules belongs in the bucket.
    fn bucket_for_fill(
        &self,
        view: &dyn MetadataView,
        topology: &Topology,
        rules: &[RuleId],
    ) -> Result<Option<&Arc<dyn ObjectHolder>>, ViewError> {
        let belongs = resource::get::<Pending>(view, SINGLETON)?.is_some()
            && topology.may_store(rules, NodeId::BUCKET);
        let objects = self.replication.objects();
        Ok(objects.filter(|objects| belongs && objects.is_in_use()))
    }

    /// Uploads a blob's file to the bucket if a restore is pending, the blob has no holder, and the blob belongs in the
    /// bucket. Returns true if the bucket then holds the blob. If the result is false, the caller must record the file
    /// as this node's copy.
    ///
    /// If the file were recorded as this node's copy first, it would stay on the disk for `repair.trim_delay_ms` after its
    /// move to the bucket, and a large restore would fill the disks.
    pub(crate) async fn fill_bucket(&self, digest: &Digest) -> Result<bool, GcError> {
        let bucket = self.gc_look(|view| match query::blob(view, digest)? {
            Some(blob) if blob.holders.is_empty() => {
                self.bucket_for_fill(view, &Topology::load(view)?, &blob.rule_ids())
            }
            _ => Ok(None),
        })?;
        let Some(bucket) = bucket else {
            return Ok(false);
        };
        bucket.copy_from_disk(digest).await.map_err(|error| {
            let reason = match error {
                PeerError::Unreachable { reason, .. } => reason,
                other => other.to_string(),
            };
            GcError::BucketUpload(*digest, reason)
        })?;
        Ok(self
            .gc_look(|view| query::object_ticket(view, digest))?
            .is_some())
    }

    /// Records that the backup store lacks these blobs, which makes them count as lost. Returns what is left to fill, or
    /// `None` if no restore is pending any more.
    pub async fn note_absent(&self, digests: &[Digest]) -> Result<Option<Unfilled>, FillError> {
        self.gc_barrier().await?;
        if self.gc_look(|view| query::unfilled(view, 0))?.is_none() {
            return Ok(None);
        }
        for digests in digests.chunks(MARKS_AT_ONCE) {
            let mark = |digest: &Digest| {
                resource::put_command::<Absent>(&digest.to_string(), AbsentFromStore {}, None)
            };
            let change = ChangeResources {
                puts: digests.iter().map(mark).collect::<Result<_, _>>()?,
                deletes: Vec::new(),
            };
            self.gc_propose(Command::ChangeResources(change), "")
                .await?;
        }
        // Counting all marks is expensive, so do it only for a request without digests. `backup fill` sends such a
        // request when it starts and when it ends.
        let marks_max = if digests.is_empty() { usize::MAX } else { 0 };
        self.end_restore_if_done(marks_max).await
    }

    async fn end_restore_if_done(&self, marks_max: usize) -> Result<Option<Unfilled>, FillError> {
        let unfilled = self.gc_look(|view| query::unfilled(view, marks_max))?;
        if unfilled.as_ref().is_none_or(|left| left.blobs > 0) {
            return Ok(unfilled);
        }
        match self
            .gc_propose(resource::delete::<Pending>(SINGLETON, None), "")
            .await
        {
            // A refusal means that another node has just ended the restore.
            Ok(_) | Err(GcError::Refused(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// On the leader, reports the backlog of a pending restore, and ends the restore when no blob is left to copy. That
    /// can also happen because the last missing blobs were pushed or deleted. Later runs then delete the restore's
    /// [`Absent`] marks.
    async fn track_restore(&self, progress: &JobProgress) -> Result<(), FillError> {
        let mut left_bytes = 0;
        if self.log.is_leader() {
            match self
                .end_restore_if_done(Unfilled::MARKS_COUNTED_MAX)
                .await?
            {
                Some(unfilled) => left_bytes = unfilled.bytes,
                None => self.delete_some_marks().await?,
            }
        }
        progress.report_backlog(RESTORE_JOB, left_bytes, None);
        Ok(())
    }

    async fn delete_some_marks(&self) -> Result<(), GcError> {
        let marks = self.gc_look(|view| resource::list::<Absent>(view, "", None, MARKS_AT_ONCE))?;
        let deletes = marks
            .iter()
            .map(|mark| resource::delete_command::<Absent>(&mark.name, None));
        let change = ChangeResources {
            puts: Vec::new(),
            deletes: deletes.collect(),
        };
        if !marks.is_empty() {
            self.gc_propose(Command::ChangeResources(change), "")
                .await?;
        }
        Ok(())
    }
}
