//! Implements `argosy recover` and `argosy salvage`, which are used after a cluster has lost its quorum.

use std::process::ExitCode;

use input::{counted, plural};
use metadata::ids::NodeId;
use node::config::Config;
use node::membership::remedy;

pub(crate) async fn recover(config: &Config, without: Vec<u64>) -> ExitCode {
    let lost = without.into_iter().map(NodeId).collect();
    let recovered = match node::recover::run(config, &lost).await {
        Ok(recovered) => recovered,
        Err(error) => return fail(&error),
    };
    println!(
        "node {} recovered as cluster {}, with all changes up to and including log entry {}",
        config.raw.node.id, recovered.cluster_id, recovered.applied
    );
    println!("start the node.");
    for rule in &recovered.paused_rules {
        println!(
            "the sync rule {rule} is paused. Compare its source and destination with `clusterctl \
             sync verify {rule}`, and then resume the rule with `sync run`."
        );
    }
    let elsewhere = recovered.elsewhere;
    if elsewhere.blobs > 0 {
        println!(
            "This node has no recorded copy of {} ({} bytes in total). Run the following command for this \
             data directory first. Then run it for every other data directory that survived, including the \
             directories of edge nodes:",
            counted(elsewhere.blobs, "blob"),
            elsewhere.bytes
        );
        println!("    {}", remedy::salvage(config));
        println!(
            "If any blobs are still missing, `clusterctl backup fill --from URL` copies them from \
             a backup store."
        );
    }
    println!(
        "then remove the old members; `clusterctl repair status` lists the images that stay broken:"
    );
    for lost in recovered.lost {
        println!("    {}", remedy::give_up(config, lost));
    }
    ExitCode::SUCCESS
}

pub(crate) async fn salvage(config: &Config, to: &str) -> ExitCode {
    let warn = |problem| eprintln!("argosy: {problem}");
    let report = match node::salvage::run(config, to, warn).await {
        Ok(report) => report,
        Err(error) => return fail(&error),
    };
    println!(
        "salvaged {} with {} bytes; {} failed, and {} not in this directory",
        counted(report.blobs, "blob"),
        report.bytes,
        report.failed,
        plural(report.absent, "lost blob is", "lost blobs are")
    );
    ExitCode::from(u8::from(
        report.failed > 0 || (report.lacks_index && report.absent > 0),
    ))
}

fn fail(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("argosy: {error}");
    ExitCode::FAILURE
}
