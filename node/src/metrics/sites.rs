//! The metrics of image sets.

use consensus::RaftNode;
use metadata::log;
use proto::admin::ImageSetStatus;
use registry::Registry;

use super::page::Page;

pub(super) fn image_sets(
    page: &mut Page,
    raft: &RaftNode,
    registry: &Registry,
) -> Result<(), String> {
    let read = log::read(raft, |view| Ok(admin::image_set_summaries(view, registry)));
    let sets = read
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    let mut gauges = |name, help, value: fn(&ImageSetStatus) -> u64| {
        page.gauges(
            name,
            help,
            ["set"],
            sets.iter().map(|set| ([set.name.clone()], value(set))),
        );
    };
    gauges(
        "argosy_imageset_images",
        "Images listed in an image set.",
        |set| set.image_count,
    );
    gauges(
        "argosy_imageset_failed_images",
        "Images of a set that are missing, stale or shadowed.",
        |set| set.failed,
    );
    gauges(
        "argosy_imageset_edges",
        "Edge nodes that should cache an image set.",
        |set| set.edges.len() as u64,
    );
    gauges(
        "argosy_imageset_ready_edges",
        "Reachable edge nodes that have cached all of an image set.",
        |set| {
            set.edges
                .iter()
                .filter(|edge| edge.state == "ready")
                .count() as u64
        },
    );
    Ok(())
}
