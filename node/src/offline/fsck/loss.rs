//! Uses the metadata in one data directory to find the blobs that no node can serve, and the images that need those
//! blobs.

use std::collections::BTreeSet;

use input::plural;
use metadata::ids::NodeId;
use metadata::view::{MetadataView, ViewError};
use metadata::{fill, query};
use oci::Digest;

use super::LISTED;
use super::directory::Checked;
use super::report::Report;

const PAGE: usize = 1000;

pub(super) fn check(checked: &Checked, report: &mut Report) {
    let path = checked.path();
    let read = checked.state.read(|view| {
        let lost = lost(view, checked.node_id(), &checked.whole)?;
        let is_restoring = query::unfilled(view, 0)?.is_some();
        Ok((lost, query::loss(view)?.unavailable_blobs, is_restoring))
    });
    let (findings, unavailable, is_restoring) = match read {
        Ok(read) => read,
        Err(error) => return report.error(&path, format!("state: {error}")),
    };
    for finding in findings {
        // If the state lags behind the log, report a warning instead of an error, because an unapplied entry may record
        // another copy.
        if checked.is_behind {
            report.warning(&path, finding);
        } else {
            report.error(&path, finding);
        }
    }
    if is_restoring {
        let what = "a restore has yet to copy its blobs; run `clusterctl backup fill`";
        report.warning(&path, what.to_owned());
    }
    if unavailable > 0 {
        let what = format!(
            "{} copies only on nodes that are down",
            plural(unavailable, "blob has", "blobs have")
        );
        report.warning(&path, what);
    }
}

fn is_unfilled(view: &dyn MetadataView, digest: &Digest) -> Result<bool, ViewError> {
    Ok(fill::is_unfilled(view, digest)?
        && query::blob(view, digest)?.is_some_and(|blob| blob.holders.is_empty()))
}

/// Reports the blobs that no other node holds and that are not intact here.
fn lost(
    view: &dyn MetadataView,
    node: NodeId,
    intact: &BTreeSet<Digest>,
) -> Result<Vec<String>, ViewError> {
    let (mut blobs, mut images, mut after) = (0, BTreeSet::new(), None);
    loop {
        let page = query::blobs_of_groups_after(view, after.as_ref(), PAGE, |_, group| {
            group.holders.iter().all(|holder| *holder == node)
        })?;
        let Some(last) = page.last() else { break };
        after = Some(*last);
        for digest in page.iter().filter(|digest| !intact.contains(digest)) {
            if is_unfilled(view, digest)? {
                continue;
            }
            blobs += 1;
            if images.len() <= LISTED {
                images.extend(query::images_with(view, digest, LISTED + 1)?);
            }
        }
    }
    let listed = images.iter().take(LISTED);
    let mut findings: Vec<String> = listed
        .map(|image| format!("image {image} needs a lost blob"))
        .collect();
    if images.len() > LISTED {
        findings
            .push("more images need lost blobs; `clusterctl repair status` lists them".to_owned());
    }
    if blobs > 0 {
        findings.push(format!(
            "{} lost: no node holds an intact copy",
            plural(blobs, "blob is", "blobs are")
        ));
    }
    Ok(findings)
}
