//! `clusterctl health`.

use serde_json::json;

use crate::client::{CommandError, Endpoints};
use crate::output::Format;
use crate::overview;

/// Prints what is wrong with the cluster, and fails if anything is.
pub(crate) async fn run(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let (first, rows) = overview::look(endpoints).await?;
    let has_quorum = overview::with_quorum(&first, &rows).is_some();
    let mut problems = overview::unready(&rows);
    if !has_quorum {
        problems.insert(0, "the cluster has no quorum".to_owned());
    }
    let broken = overview::broken_images(endpoints, &first, &rows).await;
    if !broken.is_empty() {
        problems.extend(overview::broken_lines(endpoints, &broken));
    }
    let mut warnings = overview::differing_settings(&rows);
    if let Some(node) = overview::with_quorum(&first, &rows) {
        let asked = if node.node_id == first.node_id {
            endpoints.clone()
        } else {
            endpoints.at(&node.grpc_address)
        };
        let (failed, paused) = super::skipped::findings(&asked).await;
        problems.extend(failed);
        warnings.extend(paused);
    }
    // Not a problem: every push leaves a copy missing for a moment.
    let missing_copies = first.totals.unwrap_or_default().missing_copies;
    if missing_copies > 0 {
        warnings.push(format!("{missing_copies} copies are missing"));
    }
    if format == Format::Json {
        let document = json!({
            "healthy": problems.is_empty(), "has_quorum": has_quorum, "problems": problems, "warnings": warnings,
        });
        println!("{document:#}");
    } else {
        problems.iter().for_each(|line| println!("{line}"));
        warnings.iter().for_each(|line| println!("warning: {line}"));
        if problems.is_empty() {
            println!("the cluster is healthy");
        }
    }
    if problems.is_empty() {
        Ok(())
    } else {
        Err(CommandError::Refused("the cluster is unhealthy".to_owned()))
    }
}
