//! Describes where the routes would redirect this node's typical clients, for `route explain`, `route add` and
//! `health`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use parking_lot::Mutex;
use proto::admin::{RouteExplanation, RouteTarget};
use proto::resource::Route;
use runtime::Age as _;

use super::targets::{Obstacle, Routed, Verdict, is_https};
use super::{is_draining, nodes_in};
use crate::download::{Client, Connection, has_private_address};
use crate::{Registry, Result};

/// After this long without a request through a TLS-terminating proxy, the node assumes that there is no such proxy any
/// more.
const PROXY_REMEMBERED: Duration = Duration::from_secs(86_400);

/// The last time that this node saw evidence of a TLS-terminating proxy in front of it, either in a request or in the
/// configuration.
#[derive(Default)]
pub(crate) struct Proxied(Mutex<Option<Instant>>);

type Target = (NodeId, String, Verdict);

/// Returns warnings about problems with the routes to `region` that an operator must fix. `routes` is the phrase that
/// names those routes in the warnings.
fn warnings(routes: &str, region: &str, targets: &[Target]) -> Vec<String> {
    if targets.is_empty() {
        return vec![format!(
            "a route names the region {region}, which has no node that serves blobs"
        )];
    }
    let obstacle = |(.., verdict): &Target| match verdict {
        Verdict::Blocked(obstacle) => Some(*obstacle).filter(|obstacle| obstacle.needs_operator()),
        Verdict::Takes | Verdict::Doubtful(_) => None,
    };
    let is_idle = targets
        .iter()
        .all(|target| matches!(target.2, Verdict::Blocked(_)));
    let mut warnings = Vec::new();
    for target @ (node, url, verdict) in targets {
        match (obstacle(target), verdict) {
            (Some(obstacle), _) if is_idle => {
                let proxied = if obstacle == Obstacle::BehindProxy {
                    " who comes through the proxy"
                } else {
                    ""
                };
                return vec![format!(
                    "{routes} redirects nobody{proxied}, because of node {node} at {url}: {obstacle}"
                )];
            }
            (Some(Obstacle::Drained), _) | (None, Verdict::Takes | Verdict::Blocked(_)) => {}
            (Some(obstacle), _) => {
                warnings.push(format!(
                    "node {node} gets no routed downloads at {url}: {obstacle}"
                ));
            }
            (None, Verdict::Doubtful(doubt)) => warnings.push(format!(
                "{routes} redirects to node {node} as in version 0.4.0, which may break pulls: \
                 {doubt}; otherwise remove the route"
            )),
        }
    }
    warnings
}

impl Registry {
    /// Records that clients connect through a TLS-terminating proxy. This is known from a request by one of
    /// `http.trusted_proxies`, or from the configuration.
    pub fn note_tls_proxy(&self) {
        *self.proxied.0.lock() = Some(runtime::now());
    }

    fn route_targets(
        &self,
        topology: &Topology,
        network: Option<IpNet>,
        route: &Route,
    ) -> Vec<Target> {
        let own = self.own_offer();
        let proxied = *self.proxied.0.lock();
        let connection = if proxied.is_some_and(|at| at.age() < PROXY_REMEMBERED) {
            Connection::TlsProxy
        } else if is_https(&own) {
            Connection::Tls
        } else {
            Connection::Plain
        };
        let routed = Routed {
            client: &Client {
                address: network.map(|network| network.addr()),
                connection,
                ..Client::default()
            },
            trusts_ca: route.clients_trust_ca,
            own_issuer: own.certificate.as_ref().map_or("", |own| &own.issuer),
            now_ms: self.shutdown.clock().unix_ms(),
        };
        let target = |node| {
            let offer = self.replication.downloads(node);
            let verdict = routed.judge(offer.as_ref(), is_draining(topology, node));
            (node, offer.unwrap_or_default().0.url, verdict)
        };
        nodes_in(topology, &route.region).map(target).collect()
    }

    /// Returns the route that matches the address `client`, and the nodes that it would redirect to.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn explain_route(&self, client: IpAddr) -> Result<RouteExplanation> {
        let Some((network, route)) = self.route_table()?.find(client).cloned() else {
            return Ok(RouteExplanation::default());
        };
        Ok(self.explanation(&self.look(Topology::load)?.value, network, route))
    }

    /// Returns the result of [`Registry::explain_route`] for every route.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn explain_routes(&self) -> Result<Vec<RouteExplanation>> {
        let (mut routes, topology) = (
            self.route_table()?.routes.clone(),
            self.look(Topology::load)?.value,
        );
        routes.sort_by_key(|(network, _)| *network);
        Ok(Vec::from_iter(routes.into_iter().map(
            |(network, route)| self.explanation(&topology, network, route),
        )))
    }

    fn explanation(&self, topology: &Topology, network: IpNet, route: Route) -> RouteExplanation {
        let targets = self.route_targets(topology, Some(network), &route);
        let describe = |(node, url, verdict): Target| {
            let (obstacle, warning) = match verdict {
                Verdict::Blocked(obstacle) => (obstacle.to_string(), String::new()),
                Verdict::Doubtful(doubt) => (String::new(), doubt.to_string()),
                Verdict::Takes if has_private_address(&url) => (
                    String::new(),
                    "crane and other clients built on go-containerregistry refuse a private IP \
                     address, so they are not redirected to this node; to include them, set \
                     http.advertise to a DNS name"
                        .to_owned(),
                ),
                Verdict::Takes => (String::new(), String::new()),
            };
            RouteTarget {
                node_id: node.0,
                url,
                obstacle,
                warning,
            }
        };
        RouteExplanation {
            network: network.to_string(),
            region: route.region,
            nodes: targets.into_iter().map(describe).collect(),
        }
    }

    /// Returns the warnings that `health` would show if this route were added. Returns no warnings if the route's
    /// region has no nodes.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn warnings_of_route(&self, network: &str, route: &Route) -> Result<Vec<String>> {
        let topology = self.look(Topology::load)?.value;
        let targets = self.route_targets(&topology, network.parse().ok(), route);
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        Ok(warnings(
            &format!("the route {network}"),
            &route.region,
            &targets,
        ))
    }

    /// Returns warnings about routes and nodes whose configuration prevents redirected downloads.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn route_warnings(&self) -> Result<Vec<String>> {
        let (table, topology) = (self.route_table()?, self.look(Topology::load)?.value);
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for entry @ (network, route) in &table.routes {
            alike
                .entry((
                    &route.region,
                    route.clients_trust_ca,
                    network.addr().is_ipv6(),
                    network.addr().is_loopback(),
                ))
                .or_default()
                .push(entry);
        }
        let mut all = Vec::new();
        for routes in alike.values() {
            let (network, route) = routes[0];
            // Skip routes to this node's own region, because this node serves those clients without a redirect.
            if nodes_in(&topology, &route.region).any(|node| node == self.log.node_id()) {
                continue;
            }
            let name = match routes.len() - 1 {
                0 => format!("the route {network}"),
                more => format!(
                    "the route {network}, like {more} more to the region {},",
                    route.region
                ),
            };
            all.extend(warnings(
                &name,
                &route.region,
                &self.route_targets(&topology, Some(*network), route),
            ));
        }
        let mut seen = BTreeSet::new();
        all.retain(|warning| seen.insert(warning.clone()));
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_named_when_only_an_operator_can_make_it_redirect() {
        use Obstacle::{BehindProxy, Drained, Unreachable};
        use Verdict::{Blocked, Doubtful, Takes};
        for (verdicts, expected) in [
            (vec![Blocked(Unreachable)], None),
            (vec![Takes, Blocked(Drained)], None),
            (vec![Blocked(Drained)], Some("redirects nobody")),
            (
                vec![Blocked(Unreachable), Blocked(BehindProxy)],
                Some("--clients-trust-ca"),
            ),
            (
                vec![Takes, Blocked(BehindProxy)],
                Some("gets no routed downloads"),
            ),
            (vec![Doubtful(BehindProxy)], Some("may break pulls")),
        ] {
            let targets =
                Vec::from_iter(verdicts.iter().map(|one| (NodeId(2), String::new(), *one)));
            let found = warnings("the route", "asia", &targets);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{verdicts:?}");
            assert!(
                found
                    .iter()
                    .zip(expected)
                    .all(|(text, part)| text.contains(part)),
                "{found:?}"
            );
        }
    }
}
