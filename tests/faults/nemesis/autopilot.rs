//! Nodes that are lost while autopilot is on. Nobody types a command.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use proto::admin::Member;

use super::Stage;
use crate::cluster::Cluster;
use ::tests::rng::Rng;

/// Longer than the other faults last.
const REPLACE_AFTER: &str = "25s";
const CHANGE_TIME: Duration = Duration::from_secs(600);

impl Stage<'_> {
    pub(crate) fn enable_autopilot(&mut self) -> Result<()> {
        ensure!(self.cluster.nodes.len() == 4, "--autopilot needs --nodes 4");
        wait(self.cluster, |_| true)?;
        let (is_enabled, said) = self.cluster.ask(
            1,
            &["autopilot", "enable", "--replace-after", REPLACE_AFTER],
        );
        self.has_autopilot = is_enabled;
        ensure!(is_enabled, said);
        Ok(())
    }
}

pub(super) fn lose_node(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let cluster = stage.cluster;
    let node = cluster.node(if rng.percent(40) {
        stage.leader(rng)
    } else {
        stage.any(rng)
    });
    let old = cluster.number(node.id);
    let known = Vec::from_iter(cluster.nodes.iter().map(|node| cluster.number(node.id)));
    let is_removed = |members: &[Member]| members.iter().all(|member| member.id != old);
    let (how, stays_dead, is_wiped) = *rng.pick(&[
        ("is wiped", false, true),
        ("dies for good", true, true),
        ("returns after its removal", true, false),
    ]);
    node.take_away();
    if stays_dead {
        wait(cluster, is_removed)?;
    }
    if is_wiped {
        std::fs::remove_dir_all(&node.data)?;
    }
    node.give_back()?;
    let members = wait(cluster, |members| {
        is_removed(members) && members.len() == cluster.nodes.len()
    })?;
    // The address does not identify the new member, because the leader may reach it directly or through a proxy.
    let mut ids = members.iter().map(|member| member.id);
    let new = ids
        .find(|id| !known.contains(id))
        .context("autopilot has admitted no new member")?;
    cluster.renumber(node.id, new)?;
    Ok(format!("member {old} {how}, autopilot admits {new}"))
}

/// Until the leader has three voters, and members that are `wanted`.
fn wait(cluster: &Cluster, wanted: impl Fn(&[Member]) -> bool) -> Result<Vec<Member>> {
    let deadline = Instant::now() + CHANGE_TIME;
    loop {
        let leader = cluster.wait_leader()?;
        let members = cluster.status(leader).unwrap_or_default().members;
        if members.iter().filter(|member| member.voter).count() == 3 && wanted(&members) {
            return Ok(members);
        }
        ensure!(
            Instant::now() < deadline,
            "autopilot stalls: {}",
            cluster.ask(leader, &["autopilot", "status"]).1
        );
        std::thread::sleep(Duration::from_millis(500));
    }
}
