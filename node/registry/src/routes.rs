//! Routes: the node to which a client's blob download is redirected. See decision 58.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use ipnet::IpNet;
use metadata::feature_level::SITES_LEVEL;
use metadata::ids::{LogIndex, NodeId};
use metadata::placement::Topology;
use metadata::profile::{BlobDuty, MAX_PLACE_BYTES};
use metadata::query;
use metadata::resource::{self, Invalid};
use oci::{Digest, RepositoryName};
use proto::admin::{RouteExplanation, RouteTarget};
use proto::blob::Downloads;
use proto::resource::Route;

use crate::{Caller, Registry, Result};

/// A redirect would cost such a blob more than it saves.
const SMALL_BYTES: u64 = 64 << 10;
/// Pings are a second apart, and wait two for a peer that is down.
const SILENCE_MAX: Duration = Duration::from_secs(4);

metadata::plain_kind! {
    /// Routes, by their network.
    pub Routes(Route) = "route",
    const FEATURE_LEVEL: u32 = SITES_LEVEL;
    fn validate(_name: &str, route: &Route) -> std::result::Result<(), Invalid> {
        if !(1..=MAX_PLACE_BYTES).contains(&route.region.len()) || route.region.contains(char::is_control) {
            return Err(Invalid(format!("a region has a name of 1 to {MAX_PLACE_BYTES} bytes")));
        }
        Ok(())
    }
    fn summary(route: &Route) -> String {
        route.region.clone()
    }
}

/// The name of the route for a network or a single address.
///
/// # Errors
/// It is neither, or has bits set beyond its prefix.
pub fn network_name(text: &str) -> std::result::Result<String, Invalid> {
    let parsed = text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    match parsed {
        Ok(network) if network.addr().to_canonical() != network.addr() => {
            Err(Invalid(format!("write {text} as an IPv4 network")))
        }
        Ok(network) if network == network.trunc() => Ok(network.to_string()),
        Ok(network) => Err(Invalid(format!(
            "{text} has bits set beyond its prefix; you may mean {}",
            network.trunc()
        ))),
        Err(_) => Err(Invalid(format!(
            "{text:.80?} is no network; write one such as 10.4.0.0/16"
        ))),
    }
}

/// The routes at one revision of the resources.
#[derive(Default)]
pub(crate) struct Table {
    revision: Option<LogIndex>,
    /// The narrowest first.
    routes: Vec<(IpNet, String)>,
}

pub(crate) type CachedTable = RwLock<Arc<Table>>;

impl Table {
    fn new(revision: LogIndex, routes: impl Iterator<Item = (String, String)>) -> Table {
        let mut routes = Vec::from_iter(
            routes.filter_map(|(name, region)| Some((name.parse::<IpNet>().ok()?, region))),
        );
        routes.sort_by_key(|(network, _)| std::cmp::Reverse(network.prefix_len()));
        Table {
            revision: Some(revision),
            routes,
        }
    }

    fn find(&self, client: IpAddr) -> Option<&(IpNet, String)> {
        self.routes
            .iter()
            .find(|(network, _)| network.contains(&client.to_canonical()))
    }
}

/// Why a node gets no downloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("it is unreachable")]
    Unreachable,
    #[error("it is not ready")]
    NotReady,
    #[error("it is drained")]
    Drained,
    #[error("its certificate is not valid for the host of http.advertise")]
    Certificate,
    #[error("it serves plain HTTP, and clients of HTTPS are not sent there")]
    PlainHttp,
}

fn is_https(downloads: &Downloads) -> bool {
    downloads.url.starts_with("https://")
}

fn obstacle(offer: Option<&(Downloads, Duration)>, needs_tls: bool) -> Option<Obstacle> {
    match offer.filter(|(_, silence)| *silence < SILENCE_MAX) {
        None => Some(Obstacle::Unreachable),
        Some((downloads, _)) if !downloads.is_ready => Some(Obstacle::NotReady),
        Some((downloads, _)) if downloads.lacks_name => Some(Obstacle::Certificate),
        Some((downloads, _)) if needs_tls && !is_https(downloads) => Some(Obstacle::PlainHttp),
        Some(_) => None,
    }
}

fn is_draining(topology: &Topology, node: NodeId) -> bool {
    topology
        .nodes
        .get(&node)
        .is_some_and(|node| node.state.is_draining)
}

/// A witness would relay every download across the link.
fn nodes_in<'t>(topology: &'t Topology, region: &'t str) -> impl Iterator<Item = NodeId> + 't {
    let nodes = topology.nodes.iter().filter(move |(_, node)| {
        node.profile.region == region && node.profile.blobs != BlobDuty::None
    });
    nodes.map(|(id, _)| *id)
}

impl Registry {
    fn route_table(&self) -> Result<Arc<Table>> {
        let table = self.look(|view| {
            let (revision, known) = (
                resource::revision(view)?,
                self.routes
                    .read()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone(),
            );
            if known.revision == Some(revision) {
                return Ok(known);
            }
            let stored = resource::list::<Routes>(view, "", None, usize::MAX)?.into_iter();
            let table = Arc::new(Table::new(
                revision,
                stored.map(|route| (route.name, route.body.region)),
            ));
            *self.routes.write().unwrap_or_else(PoisonError::into_inner) = table.clone();
            Ok(table)
        });
        Ok(table?.value)
    }

    /// Tells the other nodes whether and where this one takes redirected downloads.
    pub fn offer_downloads(&self, downloads: Downloads) {
        // One that is cut off is ready for pulls, but only of what it has.
        let is_ready = downloads.is_ready && self.log.has_quorum();
        self.replication.offer_downloads(Downloads {
            is_ready,
            ..downloads
        });
    }

    /// The URL, up to `/v2/`, of the node from which a client should get a blob; `None`: this one.
    ///
    /// # Errors
    /// Those of [`Registry::open_blob`].
    pub async fn nearer_node(
        &self,
        caller: &Caller,
        (repository, digest): (&RepositoryName, &Digest),
        client: IpAddr,
        needs_tls: impl FnOnce() -> bool,
    ) -> Result<Option<String>> {
        let table = self.route_table()?;
        let Some((_, region)) = table.find(client) else {
            return Ok(None);
        };
        let (topology, blob) = self
            .look(|view| Ok((Topology::load(view)?, query::blob(view, digest)?)))?
            .value;
        let (nodes, needs_tls) = (Vec::from_iter(nodes_in(&topology, region)), needs_tls());
        let Some(blob) = blob
            .filter(|blob| blob.size_bytes > SMALL_BYTES && !nodes.contains(&self.log.node_id()))
        else {
            return Ok(None);
        };
        // Each blob has one node of the region, so that the caches there add up.
        let mut nodes =
            replication::placement::order(&digest.to_key(), &Topology::default(), &nodes);
        // The blob learns of a new rule later than its repository.
        let rules = [blob.rule_ids(), vec![topology.rule_of(repository)]];
        nodes.retain(|node| {
            !is_draining(&topology, *node)
                && rules.iter().all(|rules| topology.may_store(rules, *node))
        });
        nodes.sort_by_key(|node| !blob.holders.contains(node));
        let mut offers = nodes
            .into_iter()
            .filter_map(|node| self.replication.downloads(node));
        let Some((downloads, _)) = offers.find(|offer| obstacle(Some(offer), needs_tls).is_none())
        else {
            return Ok(None);
        };
        self.read_blob(caller, |view| self.linked(view, repository, digest))
            .await?;
        Ok(Some(downloads.url))
    }

    fn route_targets(
        &self,
        topology: &Topology,
        region: &str,
    ) -> Vec<(NodeId, String, Option<Obstacle>)> {
        let needs_tls = self
            .replication
            .downloads(self.log.node_id())
            .is_some_and(|(own, _)| is_https(&own));
        let target = |node| {
            let offer = self.replication.downloads(node);
            let obstacle = obstacle(offer.as_ref(), needs_tls)
                .or(is_draining(topology, node).then_some(Obstacle::Drained));
            (node, offer.unwrap_or_default().0.url, obstacle)
        };
        nodes_in(topology, region).map(target).collect()
    }

    /// Where this node sends a client.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn explain_route(&self, client: IpAddr) -> Result<RouteExplanation> {
        let Some((network, region)) = self.route_table()?.find(client).cloned() else {
            return Ok(RouteExplanation::default());
        };
        let targets = self
            .route_targets(&self.look(Topology::load)?.value, &region)
            .into_iter();
        let nodes = targets.map(|(node, url, obstacle)| RouteTarget {
            node_id: node.0,
            url,
            obstacle: obstacle
                .map(|obstacle| obstacle.to_string())
                .unwrap_or_default(),
        });
        Ok(RouteExplanation {
            network: network.to_string(),
            region,
            nodes: nodes.collect(),
        })
    }

    /// The routed regions and nodes that get no downloads because of how they are set up.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn route_warnings(&self) -> Result<Vec<String>> {
        let (table, topology, mut warnings) = (
            self.route_table()?,
            self.look(Topology::load)?.value,
            Vec::new(),
        );
        for region in
            std::collections::BTreeSet::from_iter(table.routes.iter().map(|(_, region)| region))
        {
            let targets = self.route_targets(&topology, region);
            warnings.extend(targets.is_empty().then(|| {
                format!("a route names the region {region}, which has no node that serves blobs")
            }));
            for (node, url, obstacle) in targets {
                if let Some(obstacle @ (Obstacle::Certificate | Obstacle::PlainHttp)) = obstacle {
                    warnings.push(format!(
                        "node {node} gets no routed downloads at {url}: {obstacle}"
                    ));
                }
            }
        }
        Ok(warnings)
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
            routes
                .into_iter()
                .map(|(name, region)| (name.to_owned(), region.to_owned())),
        );
        let region = |client: &str| {
            table
                .find(client.parse().unwrap())
                .map(|(_, region)| region.as_str())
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

    #[test]
    fn only_a_ready_node_that_the_client_can_trust_is_a_target() {
        let offer = |url: &str, is_ready, lacks_name, seconds| {
            (
                Downloads {
                    url: url.to_owned(),
                    is_ready,
                    lacks_name,
                },
                Duration::from_secs(seconds),
            )
        };
        for (offer, needs_tls, expected) in [
            (offer("https://a", true, false, 3), true, None),
            (offer("http://a", true, false, 0), false, None),
            (
                offer("http://a", true, false, 0),
                true,
                Some(Obstacle::PlainHttp),
            ),
            (
                offer("https://a", true, true, 0),
                false,
                Some(Obstacle::Certificate),
            ),
            (
                offer("https://a", false, false, 0),
                true,
                Some(Obstacle::NotReady),
            ),
            (
                offer("https://a", true, false, 4),
                true,
                Some(Obstacle::Unreachable),
            ),
        ] {
            assert_eq!(obstacle(Some(&offer), needs_tls), expected, "{offer:?}");
        }
        assert_eq!(obstacle(None, false), Some(Obstacle::Unreachable));
    }
}
