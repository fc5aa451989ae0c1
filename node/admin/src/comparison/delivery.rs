//! Warnings about changes to the delivery of events to webhooks, and of images to and from edges and other registries.

use std::collections::BTreeSet;

use access::kinds::Grants;
use access::{Role, Rule};
use metadata::edges::EdgePolicies;
use metadata::imageset::ImageSets;
use metadata::profile::BlobDuty;
use metadata::query::{self, browse};
use metadata::resource;
use metadata::view::MetadataView;
use mirror::cache::Upstreams;
use mirror::sync::Rules;
use proto::resource as pb;
use registry::routes::Routes;
use webhook::{AllowedHosts, Webhooks};

use super::{Changed, Compared, Entry, Phrases, first_added, patterns, sync, without_remarks};
use crate::Result;
use crate::accounts::typos;
use crate::plan::{Warning, harms, hints, some_images};

/// If a cache limit is below this number of bytes, the user has probably forgotten the unit.
const CACHE_MIN_BYTES: u64 = 10_000;

// An edge policy needs no warnings, because it only decides when `health` reports an absent edge.
without_remarks!(
    EdgePolicies,
    crate::settings::Commanded,
    crate::settings::Shared
);

/// Returns a warning phrase if a URL changes from HTTPS to plain HTTP. There is no warning if the host and an explicit
/// port stay the same. A port speaks only one of the two protocols, so such a change just corrects a wrong URL.
fn loses_tls(before: &str, after: &str) -> Option<String> {
    let old = before.strip_prefix("https://")?.split('/').next()?;
    let new = after.strip_prefix("http://")?.split('/').next()?;
    let has_port = old
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    (old != new || !has_port).then(|| "no longer uses HTTPS".to_owned())
}

fn url(endpoint: Option<&pb::RemoteEndpoint>) -> &str {
    endpoint.map_or("", |endpoint| &endpoint.url)
}

impl Compared for Webhooks {
    fn faults(entry: &Entry<'_, pb::Webhook>) -> Result<Phrases> {
        let repositories = entry.body.repositories.iter().map(String::as_str);
        let mut phrases = webhook::unmatched_actions(entry.body);
        phrases.extend(patterns::faults(entry.view, repositories.clone())?);
        // Suggest corrections only for webhooks without a team. A suggestion could reveal the names of other teams to a
        // team's owner.
        if phrases.is_empty() && entry.body.team.is_empty() {
            let typos = typos::mistyped(entry.view, repositories, &BTreeSet::new())?;
            phrases.extend(
                typos
                    .into_iter()
                    .map(|typo| format!("has a doubtful pattern: {typo}")),
            );
        }
        Ok(phrases)
    }

    // The headers are not compared here, because they are secret. `Admin::add_webhook` compares them.
    fn losses(changed: &Changed<'_, pb::Webhook>) -> Result<Vec<Warning>> {
        let replaced = changed.replaced();
        Ok(changed.weakens(replaced.and_then(|(old, new)| loses_tls(&old.url, &new.url))))
    }
}

impl Compared for AllowedHosts {
    fn faults(_: &Entry<'_, pb::AllowedHost>) -> Result<Phrases> {
        Ok(Vec::new())
    }

    fn losses(changed: &Changed<'_, pb::AllowedHost>) -> Result<Vec<Warning>> {
        let (after, mut phrases) = (changed.comparison.states[1], Vec::new());
        if changed.removed().is_none() {
            return Ok(Vec::new());
        }
        for webhook in resource::list::<Webhooks>(after, "", None, usize::MAX)? {
            let pb::Webhook { url, team, .. } = &webhook.body;
            if !team.is_empty()
                && AllowedHosts::covers(changed.name, url)
                && !AllowedHosts::allow(after, url)?
            {
                phrases.push(format!(
                    "is needed by the webhook {}, whose deliveries will fail",
                    webhook.name
                ));
            }
        }
        // Removing a host revokes a permission, which must never be stopped.
        Ok(hints(phrases))
    }
}

impl Compared for Routes {
    fn faults(entry: &Entry<'_, pb::Route>) -> Result<Phrases> {
        let region = &entry.body.region;
        let serves = query::nodes(entry.view)?
            .iter()
            .any(|node| node.profile.region == *region && node.profile.blobs != BlobDuty::None);
        Ok(Vec::from_iter((!serves).then(|| {
            format!("names the region {region}, which has no node that serves blobs")
        })))
    }

    // Without a route, a client downloads from the node that received its request, so changing a route never makes an
    // image unavailable.
    fn losses(_: &Changed<'_, pb::Route>) -> Result<Vec<Warning>> {
        Ok(Vec::new())
    }
}

impl Compared for ImageSets {
    fn faults(entry: &Entry<'_, pb::ImageSet>) -> Result<Phrases> {
        let nodes = query::nodes(entry.view)?;
        let has_edge = |region: &String| {
            nodes
                .iter()
                .any(|node| node.profile.region == *region && node.profile.blobs == BlobDuty::Cache)
        };
        let regions = entry.body.regions.iter().filter(|region| !has_edge(region));
        Ok(regions
            .map(|region| format!("names the region {region}, which has no edge"))
            .collect())
    }

    fn losses(changed: &Changed<'_, pb::ImageSet>) -> Result<Vec<Warning>> {
        if let Some(removed) = changed.removed() {
            let text = if removed.signer.is_empty() {
                "no longer keeps its images"
            } else {
                "no longer keeps its images, or serves them under their original names; those in the repository of an \
                 upstream stay served until you delete them"
            };
            return Ok(changed.weakens([text.to_owned()]));
        }
        let Some((before, after)) = changed.replaced() else {
            return Ok(Vec::new());
        };
        let left = first_added(&after.regions, &before.regions);
        let mut phrases = Vec::from_iter(
            left.map(|region| format!("is no longer held by the edges of {region}")),
        );
        let is_narrower = before.platforms.is_empty()
            || first_added(&after.platforms, &before.platforms).is_some();
        if is_narrower && !after.platforms.is_empty() {
            phrases.push(format!(
                "now covers only the platforms {}",
                after.platforms.join(", ")
            ));
        }
        if before.is_from_command && changed.comparison.intent.is_document {
            // Both lists of images are sorted, so a binary search works.
            let dropped = before
                .images
                .iter()
                .filter(|image| after.images.binary_search(image).is_err());
            phrases.extend(some_images(&Vec::from_iter(dropped.cloned())).map(|images| {
                format!(
                    "no longer keeps {images}. The set was last written by `imageset apply`, so it may be newer than the \
                     file; consider removing the set from the file"
                ) }));
        }
        Ok(changed.weakens(phrases))
    }
}

impl Compared for Upstreams {
    // A plan does not contact the remote registry. `upstream add` tests the connection itself.
    fn faults(entry: &Entry<'_, pb::Upstream>) -> Result<Phrases> {
        let bytes = entry.body.max_bytes;
        Ok(Vec::from_iter((1..CACHE_MIN_BYTES).contains(&bytes).then(
            || {
                format!(
                    "has room for only {bytes} bytes; write the size with a unit, such as 500GiB"
                )
            },
        )))
    }

    fn losses(changed: &Changed<'_, pb::Upstream>) -> Result<Vec<Warning>> {
        match (changed.before, changed.after) {
            (None, _) => taken_prefix(changed.comparison.states[0], changed.name),
            (Some(old), Some(new)) => Ok(changed.weakens(loses_tls(
                url(old.endpoint.as_ref()),
                url(new.endpoint.as_ref()),
            ))),
            (Some(_), None) => Ok(Vec::new()),
        }
    }
}

/// Returns a warning phrase if the name of a new upstream is already used as a prefix by repositories or grants.
fn taken_prefix(view: &dyn MetadataView, upstream: &str) -> Result<Vec<Warning>> {
    let prefix = format!("{upstream}/");
    let (mut pushed, _) = browse::repositories(view, &[&prefix], None, 1, false, |_| true)?;
    if let Some(pushed) = pushed.pop() {
        return Ok(hints([format!(
            "leaves out the repositories that exist under {prefix}, such as {pushed}: they stay local"
        )]));
    }
    let mut writers = resource::select::<Grants, _>(view, None, 1, |grant| {
        let rule = Rule::of(&grant.body).ok()?;
        (rule.role > Role::Pull && rule.repositories.prefix().starts_with(&prefix))
            .then_some(grant.name)
    })?;
    Ok(harms(writers.pop().map(|grant| {
        format!("stops all pushes under {prefix}, which the grant {grant} allows")
    })))
}

impl Compared for Rules {
    fn faults(entry: &Entry<'_, pb::SyncRule>) -> Result<Phrases> {
        let (rule, mut phrases) = (entry.body, Vec::new());
        for pattern in &rule.repositories {
            phrases.extend(
                sync::warning(entry.view, rule, pattern)?.or_else(|| patterns::impossible(pattern)),
            );
        }
        phrases.extend(mirror::sync::confined(entry.view, rule)?);
        let stripped = format!("{}/*", rule.strip_prefix);
        let has_prefix = |pattern: &String| oci::globs_overlap(pattern, &stripped);
        if !rule.strip_prefix.is_empty() && !rule.repositories.iter().any(has_prefix) {
            phrases.push(format!(
                "strips the prefix {}, but none of its repository patterns matches a name with that prefix",
                rule.strip_prefix
            ));
        }
        Ok(phrases)
    }

    fn losses(changed: &Changed<'_, pb::SyncRule>) -> Result<Vec<Warning>> {
        let Some((old, new)) = changed.replaced() else {
            return Ok(Vec::new());
        };
        let mut phrases = Vec::from_iter(loses_tls(
            url(old.endpoint.as_ref()),
            url(new.endpoint.as_ref()),
        ));
        if new.prune && !old.prune {
            phrases.push("now deletes the tags that its source no longer has".to_owned());
        }
        if new.ignores_residency && !old.ignores_residency {
            phrases.push("now sends repositories that are confined to a region".to_owned());
        }
        if (old.no_overwrite && !new.no_overwrite) || (new.overwrites && !old.overwrites) {
            phrases.push("now overwrites tags that differ from its source".to_owned());
        }
        Ok(changed.weakens(phrases))
    }
}
