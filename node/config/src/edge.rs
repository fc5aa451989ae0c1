//! `[edge]`, and what goes with the duties of a node.

use registry::PrefetchOptions;
use registry::gc::RepositoryPattern;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::values;
use super::{BlobDuty, RawConfig};

/// `[edge]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct EdgeSection {
    /// Repositories whose images an edge fetches as soon as a tag points to them; `*` stands for any characters.
    #[serde(deserialize_with = "values::list")]
    pub prefetch: Vec<String>,
    /// Blobs it fetches so at once.
    pub prefetch_parallel: usize,
    /// The platforms that it prefetches and warms; empty: all.
    #[serde(deserialize_with = "values::list")]
    pub prefetch_platforms: Vec<String>,
}

impl Default for EdgeSection {
    fn default() -> Self {
        EdgeSection {
            prefetch: Vec::new(),
            prefetch_platforms: Vec::new(),
            prefetch_parallel: PrefetchOptions::default().parallel,
        }
    }
}

/// What the registry is told, once it fits what the node does.
pub(super) fn check(raw: &RawConfig) -> Result<PrefetchOptions, ConfigError> {
    check_duty(raw)?;
    let section = &raw.edge;
    if section.prefetch_parallel == 0 || section.prefetch_parallel > 32 {
        // Clients find the other half of the turns for fetches.
        return invalid("edge", "prefetch_parallel", "must be from 1 to 32");
    }
    if !section.prefetch.is_empty() && raw.node.blobs != BlobDuty::Cache {
        let message = "this setting applies only to an edge (node.blobs = \"cache\")";
        return invalid("edge", "prefetch", message);
    }
    let patterns = section.prefetch.iter().map(|text| {
        match RepositoryPattern::parse(text) {
            Some(pattern) => Ok(pattern),
            None => invalid(
                "edge",
                "prefetch",
                format!("{text:?} is not a valid repository pattern: use lower-case names with * as a wildcard"),
            ),
        }
    });
    Ok(PrefetchOptions {
        repositories: patterns.collect::<Result<_, _>>()?,
        parallel: section.prefetch_parallel,
        platforms: oci::Platforms::parse(&section.prefetch_platforms)
            .or_else(|error| invalid("edge", "prefetch_platforms", error.to_string()))?,
    })
}

/// Others have to hold what an edge or a witness does not.
fn check_duty(raw: &RawConfig) -> Result<(), ConfigError> {
    let waits = raw.cluster.waits_to_be_added();
    match raw.node.blobs {
        BlobDuty::Hold => Ok(()),
        BlobDuty::Cache if !waits => invalid(
            "node",
            "blobs",
            "an edge must join an existing cluster: set cluster.wait_for_init = true, and use `clusterctl member add`",
        ),
        BlobDuty::Cache if raw.storage.cache_max_bytes == 0 => invalid(
            "storage",
            "cache_max_bytes",
            "must be at least 1 on an edge",
        ),
        BlobDuty::None if !waits && raw.cluster.members.len() < 3 => invalid(
            "node",
            "blobs",
            "a witness needs two other members that hold blobs",
        ),
        BlobDuty::Cache | BlobDuty::None => Ok(()),
    }
}
