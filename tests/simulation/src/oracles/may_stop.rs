//! When `health --wait` passes, any one node can stop without ending the quorum or taking the last copy of a blob.

use crate::cluster::Cluster;
use crate::facts::Facts;
use crate::ledger::Fate;
use crate::report::Rule;
use crate::stock::Stock;

/// Checks the real links and disks, for the machine that is about to stop.
pub(crate) async fn check(cluster: &Cluster, stopping: usize) -> anyhow::Result<()> {
    let Some(facts) = Facts::gather(cluster) else {
        return Ok(());
    };
    cluster.count("judged: permitted stops");
    let refute = |why: String| {
        let detail = format!("`health --wait` lets machine {stopping} stop, but {why}");
        cluster.found(Rule::MayStop, detail);
    };
    let mut others = facts.running(cluster);
    others.retain(|machine| *machine != stopping);
    let can_lead = |leader: &usize| {
        let mut followers = others.clone();
        followers.retain(|other| other == leader || cluster.are_linked(*leader, *other));
        facts.is_voter(*leader) && facts.is_quorum(&followers)
    };
    if !others.iter().any(can_lead) {
        refute("none of the other voters reaches a majority".to_owned());
    }
    others.retain(|machine| cluster.is_holder(*machine));
    let disks = Stock::take(cluster).await?.disks;
    for image in cluster.ledger.with(Fate::Live) {
        let is_kept = |digest| others.iter().any(|other| disks[other].contains(digest));
        if let Some(blob) = image.blobs.iter().find(|blob| !is_kept(&blob.digest)) {
            refute(format!(
                "no other running holder has {} of {image}",
                blob.digest
            ));
        }
    }
    Ok(())
}
