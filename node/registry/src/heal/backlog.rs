//! Reports how much repair, rebalancing and the scrub have left to do.

use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup};
use runtime::{Backlog, Job, JobProgress};

use super::Heal;
use crate::{Registry, Result};

#[derive(Clone, Copy)]
pub(super) enum Work {
    Repair,
    Rebalance,
    Scrub,
}

/// The jobs that have a backlog.
pub(super) struct Backlogs {
    repair: JobProgress,
    rebalance: JobProgress,
    scrub: JobProgress,
}

impl Backlogs {
    pub(super) fn of(repair: &Job, rebalance: &Job, scrub: &Job) -> Backlogs {
        Backlogs {
            repair: repair.progress(),
            rebalance: rebalance.progress(),
            scrub: scrub.progress(),
        }
    }
}

impl Heal {
    /// Returns the job that does `work`, and the name of that work. Returns `None` before the jobs have started.
    fn job_of(&self, work: Work) -> Option<(&JobProgress, &'static str)> {
        let jobs = self.backlogs.get()?;
        Some(match work {
            Work::Repair => (&jobs.repair, "repair"),
            Work::Rebalance => (&jobs.rebalance, "rebalancing"),
            Work::Scrub => (&jobs.scrub, "scrub"),
        })
    }

    pub(super) fn report_backlog(&self, work: Work, left_bytes: u64, due_ms: Option<u64>) {
        if let Some((job, name)) = self.job_of(work) {
            job.report_backlog(name, left_bytes, due_ms);
        }
    }

    pub(super) fn backlog(&self, work: Work) -> Option<Backlog> {
        let (job, name) = self.job_of(work)?;
        job.backlog(name)
    }
}

impl Registry {
    /// Updates the backlog of the repair job. The backlog covers the whole cluster, because no node knows in advance
    /// which of the missing copies it will make itself. Only the leader therefore reports the backlog.
    pub(super) fn measure_repair(&self) -> Result<()> {
        let measured = self.look(|view| {
            if !self.log.is_leader() || query::stats(view)?.missing_copies == 0 {
                return Ok(0);
            }
            let (topology, groups) = (Topology::load(view)?, query::blob_groups(view)?);
            Ok(groups.iter().map(|one| missing_bytes(&topology, one)).sum())
        });
        self.heal
            .report_backlog(Work::Repair, measured?.value, None);
        Ok(())
    }
}

/// Returns the total size of the group's missing copies that repair can make. Blobs without any available copy do not
/// count, because repair has no source to copy them from.
fn missing_bytes(topology: &Topology, group: &BlobGroup) -> u64 {
    let has_source =
        group.holders.contains(&NodeId::BUCKET) || !topology.present(&group.holders).is_empty();
    if has_source {
        u64::from(topology.missing(&group.rules, &group.holders)) * group.held.bytes
    } else {
        0
    }
}
