//! Checks the disks at the moment when a node acknowledges a blob or a manifest.

use std::collections::BTreeSet;

use metadata::query;
use oci::{Digest, RepositoryName, Tag};
use storage::blob::BlobStore as _;

use crate::cluster::Cluster;
use crate::facts::Facts;
use crate::images::Image;
use crate::lock;
use crate::plan::Side;
use crate::promise::Promise;
use crate::report::Rule;

/// Returns the holders that have the blob on their disks, or had it until the plan destroyed it.
async fn holders(cluster: &Cluster, digest: &Digest) -> Vec<usize> {
    let mut holders = Vec::new();
    for machine in (0..cluster.machines.len()).filter(|machine| cluster.is_holder(*machine)) {
        let is_stored = matches!(cluster.blobs(machine).stat(digest).await, Ok(Some(_)));
        if is_stored
            || lock(&cluster.losses)
                .destroyed
                .contains(&(machine, *digest))
        {
            holders.push(machine);
        }
    }
    holders
}

/// Returns what `shortage` finds lacking under the team's promise. The promise is sampled again before a shortage
/// counts, because a change of rules, voters or regions may have lowered it since the last sample.
fn confirmed<T>(
    cluster: &Cluster,
    team: &str,
    shortage: impl Fn(Promise) -> Option<T>,
) -> Option<T> {
    let weakest = || lock(&cluster.promises).weakest(team);
    shortage(weakest())?;
    if let Some(facts) = Facts::gather(cluster) {
        cluster.record_promises(&facts);
    }
    shortage(weakest())
}

/// An uploaded blob must have its write copies, in as many regions and zones as the manual promises.
pub(crate) async fn check_blob(cluster: &Cluster, image: &Image, digest: &Digest) {
    let holders = holders(cluster, digest).await;
    // The cluster may still know a relabelled machine by its old region, so such a machine is a domain of its own.
    let domains = |domain_of: &dyn Fn(usize) -> Side| {
        BTreeSet::from_iter(holders.iter().map(|machine| {
            let has_moved = !cluster.machines[*machine].parts().former_regions.is_empty();
            if has_moved {
                Side::Machine(*machine)
            } else {
                domain_of(*machine)
            }
        }))
    };
    let regions = domains(&|machine| Side::Region(cluster.region(machine))).len();
    let zones = Vec::from_iter(domains(&|machine| cluster.zone(machine)));
    let shortage = |promise: Promise| {
        if holders.len() < promise.copies {
            Some(format!("{} copies", promise.copies))
        } else if regions < promise.regions {
            Some(format!("copies in {} regions", promise.regions))
        } else {
            let lacks_zone =
                matches!(zones[..], [Side::Zone(region, _)] if promise.needs_two_zones[region]);
            lacks_zone.then(|| "copies in 2 zones".to_owned())
        }
    };
    let Some(promised) = confirmed(cluster, image.team(), shortage) else {
        return cluster.count("judged: acknowledged blobs");
    };
    cluster.found(
        Rule::TooFewCopies,
        format!(
            "blob {digest} of {image} needs {promised}, but was acknowledged while it was only on \
             the machines {holders:?}"
        ),
    );
}

/// Every blob of an acknowledged image must have its write copies, including those that the client did not upload.
pub(crate) async fn check_image(cluster: &Cluster, image: &Image) {
    for blob in &image.blobs {
        let holders = holders(cluster, &blob.digest).await;
        let shortage =
            |promise: Promise| (holders.len() < promise.copies).then_some(promise.copies);
        if let Some(copies) = confirmed(cluster, image.team(), shortage) {
            cluster.found(
                Rule::TooFewCopies,
                format!(
                    "{image} was acknowledged while its blob {} was only on the machines \
                     {holders:?}, although it needs {copies} copies",
                    blob.digest
                ),
            );
        }
    }
}

/// A tag that was acknowledged at `revision` must be in every state that has reached this revision. The tag must be one
/// that no client moves or deletes yet.
pub(crate) fn check_tag(cluster: &Cluster, repository: &str, tag: &str, revision: Option<u64>) {
    // The node that applied the entry may have crashed a moment ago.
    let facts = Facts::gather(cluster).filter(|facts| Some(facts.applied) >= revision);
    let (Some(facts), Ok(name), Ok(parsed)) = (
        facts,
        repository.parse::<RepositoryName>(),
        tag.parse::<Tag>(),
    ) else {
        return;
    };
    cluster.count("judged: acknowledged tags");
    if matches!(
        facts.state.look(|view| query::tag(view, &name, &parsed)),
        Ok(None)
    ) {
        cluster.found(
            Rule::FalseAcknowledgement,
            format!("{repository}:{tag} was acknowledged, but the newest state lacks this tag"),
        );
    }
}
