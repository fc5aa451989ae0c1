//! Redirects blob downloads to a node near the client. A *route* maps a client network to the region that should serve
//! it. See decision 58.

mod report;
mod targets;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use metadata::ids::{LogIndex, NodeId};
use metadata::placement::Topology;
use metadata::profile::{BlobDuty, MAX_PLACE_BYTES};
use metadata::query;
use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName};
use parking_lot::RwLock;
use proto::blob::Downloads;
use proto::resource::Route;

pub(crate) use self::report::Proxied;
use self::targets::{Obstacle, Routed, Verdict};
use crate::download::{Client, count};
use crate::{Caller, Registry, Result};

/// Blobs up to this size are never redirected, because the extra request would take more time than it saves.
const SMALL_BYTES: u64 = 64 << 10;

metadata::plain_kind! {
    /// The stored download routes, keyed by client network.
    pub Routes(Route) = "route",
    fn validate(_name: &str, route: &Route) -> std::result::Result<(), Invalid> {
        if !(1..=MAX_PLACE_BYTES).contains(&route.region.len()) || route.region.contains(char::is_control) {
            return Err(Invalid(format!(
                "the region's name is empty, is longer than {MAX_PLACE_BYTES} bytes, or contains \
                 a control character"
            )));
        }
        Ok(())
    }
    fn summary(route: &Route) -> String {
        route.region.clone()
    }
}

/// Parses a network or a single IP address, and returns the canonical CIDR form that names its route.
///
/// # Errors
/// Fails if `text` is not a network or an address, is IPv4-mapped, or has bits set beyond its prefix.
pub fn network_name(text: &str) -> std::result::Result<String, Invalid> {
    let parsed = text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    match parsed {
        Ok(network) if network.addr().to_canonical() != network.addr() => Err(Invalid(format!(
            "{text} is an IPv4-mapped IPv6 address; write it as an IPv4 network, such as \
             10.4.0.0/16"
        ))),
        Ok(network) if network == network.trunc() => Ok(network.to_string()),
        Ok(network) => Err(Invalid(format!(
            "{text} has bits set beyond its prefix; you may mean {}",
            network.trunc()
        ))),
        Err(_) => Err(Invalid(format!(
            "{text:.80?} is not a network or an IP address; a valid example is 10.4.0.0/16"
        ))),
    }
}

/// A cached copy of the routes, with the revision at which they were read.
#[derive(Default)]
pub(crate) struct Table {
    revision: Option<LogIndex>,
    /// The routes, sorted so that the longest network prefix comes first.
    routes: Vec<(IpNet, Route)>,
}

pub(crate) type CachedTable = RwLock<Arc<Table>>;

impl Table {
    fn new(revision: LogIndex, routes: impl Iterator<Item = (String, Route)>) -> Table {
        let mut routes = Vec::from_iter(
            routes.filter_map(|(name, route)| Some((name.parse::<IpNet>().ok()?, route))),
        );
        routes.sort_by_key(|(network, _)| std::cmp::Reverse(network.prefix_len()));
        Table {
            revision: Some(revision),
            routes,
        }
    }

    fn find(&self, client: IpAddr) -> Option<&(IpNet, Route)> {
        self.routes
            .iter()
            .find(|(network, _)| network.contains(&client.to_canonical()))
    }
}

fn is_draining(topology: &Topology, node: NodeId) -> bool {
    topology
        .nodes
        .get(&node)
        .is_some_and(|node| node.state.is_draining)
}

/// Returns the nodes in `region` that can serve downloads. Witnesses are excluded, because they store no blobs and
/// would have to relay every download.
fn nodes_in<'t>(topology: &'t Topology, region: &'t str) -> impl Iterator<Item = NodeId> + 't {
    let nodes = topology.nodes.iter().filter(move |(_, node)| {
        node.profile.region == region && node.profile.blobs != BlobDuty::None
    });
    nodes.map(|(id, _)| *id)
}

/// Returns a log index at which the repository is known to contain the blob. If a manifest references the blob, this is
/// the log index at which that manifest was pushed. Otherwise it is the last applied log index.
fn linked_by(
    view: &dyn MetadataView,
    repository: &RepositoryName,
    digest: &Digest,
) -> std::result::Result<LogIndex, ViewError> {
    let Some(manifest) = query::referencing(view, repository, digest, 1)?.pop() else {
        return Ok(view.applied());
    };
    let record = query::manifest(view, repository, &manifest)?;
    Ok(record.map_or(view.applied(), |record| record.pushed_at))
}

impl Registry {
    fn route_table(&self) -> Result<Arc<Table>> {
        let table = self.look(|view| {
            let (revision, known) = (resource::revision(view)?, self.routes.read().clone());
            if known.revision == Some(revision) {
                return Ok(known);
            }
            let stored = resource::list::<Routes>(view, "", None, usize::MAX)?.into_iter();
            let table = Arc::new(Table::new(
                revision,
                stored.map(|route| (route.name, route.body)),
            ));
            *self.routes.write() = table.clone();
            Ok(table)
        });
        Ok(table?.value)
    }

    /// Tells the other nodes whether this node accepts redirected downloads, and at which URL.
    pub fn offer_downloads(&self, downloads: Downloads) {
        // A node without a quorum may be ready for pulls, but it can only serve the blobs that it already has. Other
        // nodes must therefore not redirect downloads to it.
        let is_ready = downloads.is_ready && self.log.has_quorum();
        self.replication.offer_downloads(Downloads {
            is_ready,
            ..downloads
        });
    }

    /// Returns the nodes that can serve blobs and are either in one of `regions` or in a region that a route points to.
    fn targets_with(&self, regions: &[String]) -> Result<Vec<NodeId>> {
        let table = self.route_table()?;
        let routed = table.routes.iter().map(|(_, route)| &route.region);
        let regions = BTreeSet::from_iter(routed.chain(regions));
        if regions.is_empty() {
            return Ok(Vec::new());
        }
        let mut nodes = self.look(query::nodes)?.value;
        nodes.retain(|node| {
            regions.contains(&node.profile.region) && node.profile.blobs != BlobDuty::None
        });
        Ok(nodes.into_iter().map(|known| known.node).collect())
    }

    /// Keeps pinging the nodes to which routes redirect downloads. An edge does not ping these nodes, because it gets
    /// their status from the leader.
    pub(crate) fn watch_route_targets(&self) -> Result<()> {
        let own = self.look(|view| query::node(view, self.log.node_id()))?;
        if own
            .value
            .is_some_and(|own| own.profile.blobs != BlobDuty::Cache)
        {
            for node in self.targets_with(&[])? {
                self.peers.watch(node);
            }
        }
        Ok(())
    }

    /// Refreshes the status of the nodes that routes redirect to, and of the nodes in `regions`. Call this before
    /// explaining or adding a route, because this node may not have pinged them recently.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn refresh_route_targets(&self, regions: &[String]) -> Result<()> {
        self.peers
            .refresh_offers(&self.targets_with(regions)?)
            .await;
        Ok(())
    }

    fn own_offer(&self) -> Downloads {
        self.replication
            .downloads(self.log.node_id())
            .unwrap_or_default()
            .0
    }

    /// Returns the base URL (the part before `/v2/`) of the node from which the client should download the blob.
    /// Returns `None` if this node should serve it.
    pub(crate) async fn route_download(
        &self,
        caller: &Caller,
        (repository, digest): (&RepositoryName, &Digest),
        client: &Client<'_>,
    ) -> Result<Option<String>> {
        let table = self.route_table()?;
        let Some((_, route)) = client.address.and_then(|address| table.find(address)) else {
            return Ok(None);
        };
        let seen = self.look(|view| {
            let blob = query::blob(view, digest)?;
            Ok((
                Topology::load(view)?,
                blob,
                linked_by(view, repository, digest)?,
            ))
        })?;
        let (topology, blob, linked_by) = seen.value;
        let nodes = Vec::from_iter(nodes_in(&topology, &route.region));
        let Some(blob) = blob
            .filter(|blob| blob.size_bytes > SMALL_BYTES && !nodes.contains(&self.log.node_id()))
        else {
            return Ok(None);
        };
        // Always send requests for the same blob to the same node, so that the region's caches do not store duplicates.
        let mut nodes =
            replication::placement::order(&digest.to_key(), &Topology::default(), &nodes);
        // Check the repository's placement rule too, because a new rule takes some time to be recorded on each blob.
        let rules = [blob.rule_ids(), vec![topology.rule_of(repository)]];
        nodes.retain(|node| rules.iter().all(|rules| topology.may_store(rules, *node)));
        nodes.sort_by_key(|node| !blob.holders.contains(node));
        self.peers.refresh_offers(&nodes).await;
        let own = self.own_offer().certificate.unwrap_or_default();
        let routed = Routed {
            client,
            trusts_ca: route.clients_trust_ca,
            own_issuer: &own.issuer,
            now_ms: self.shutdown.clock().unix_ms(),
        };
        let mut first_obstacle = None;
        for node in nodes {
            let offer = self.replication.downloads(node);
            let verdict = routed.judge(offer.as_ref(), is_draining(&topology, node));
            let offer = offer.unwrap_or_default().0;
            // Skip a node that has not applied the blob's log entry yet, since its replication may be slow or stalled.
            let lacks_blob = offer.state.is_some_and(|state| state.applied < linked_by.0);
            let obstacle = match verdict {
                Verdict::Blocked(obstacle) => obstacle,
                _ if lacks_blob => Obstacle::Behind,
                Verdict::Takes | Verdict::Doubtful(_) => {
                    self.read_blob(caller, |view| self.linked(view, repository, digest))
                        .await?;
                    count("node", "redirected");
                    return Ok(Some(offer.url));
                }
            };
            first_obstacle.get_or_insert(obstacle);
        }
        count("node", first_obstacle.map_or("no-node", Obstacle::label));
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_narrowest_network_wins() {
        let routes = [
            ("10.0.0.0/8", "main"),
            ("10.4.0.0/16", "asia"),
            ("fd00::/8", "six"),
        ];
        let table = Table::new(
            LogIndex(1),
            routes.into_iter().map(|(name, region)| {
                let region = region.to_owned();
                (
                    name.to_owned(),
                    Route {
                        region,
                        ..Route::default()
                    },
                )
            }),
        );
        let region = |client: &str| {
            table
                .find(client.parse().unwrap())
                .map(|(_, route)| route.region.as_str())
        };
        let found = [
            "10.4.1.1",
            "::ffff:10.4.1.1",
            "10.5.0.1",
            "fd00::1",
            "11.0.0.1",
        ]
        .map(region);
        assert_eq!(
            found,
            [Some("asia"), Some("asia"), Some("main"), Some("six"), None]
        );
    }

    #[test]
    fn a_network_has_one_name() {
        assert_eq!(network_name("10.4.0.7").unwrap(), "10.4.0.7/32");
        assert_eq!(network_name("FD00:0::/8").unwrap(), "fd00::/8");
        assert!(
            network_name("10.4.0.7/16")
                .unwrap_err()
                .0
                .contains("10.4.0.0/16")
        );
        for text in ["", "asia", "10.4/16", "10.4.0.0/33", "::ffff:10.4.0.0/112"] {
            assert!(network_name(text).is_err(), "{text}");
        }
    }
}
