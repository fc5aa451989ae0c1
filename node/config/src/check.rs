//! What makes a configuration valid.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnet::IpNet;
use metadata::profile::MAX_PLACE_BYTES;

use super::error::{ConfigError, invalid};
use super::{Config, RawConfig, edge, heal};

/// Largest `limits.manifest_max_bytes`: a manifest must fit one log entry and one gRPC message.
const MANIFEST_CEILING_BYTES: u64 = 8 << 20;

/// Largest `raft.tick_ms`: more than that is not counted of one tick, so log time would fall behind.
const LONGEST_TICK_MS: u64 = metadata::apply::MAX_TICK_MS;
/// An entry may have most of it.
const SHORTEST_LOG_BYTES: u64 = 16 << 20;

impl TryFrom<RawConfig> for Config {
    type Error = ConfigError;

    fn try_from(mut raw: RawConfig) -> Result<Config, ConfigError> {
        if !raw.node.pod_name.is_empty() {
            raw.node.id = node_id_of_pod(&raw.node.pod_name)?;
        }
        let members = check_members(&raw)?;
        let (copies, write_copies) = check_copies(&raw, members)?;
        check_place("region", &raw.node.region)?;
        check_place("zone", &raw.node.zone)?;
        check_raft(&raw)?;
        check_certificates(&raw)?;
        check_external_url(&raw.http.external_url)?;
        if raw.http.proxy_protocol && raw.http.trusted_proxies.is_empty() {
            return invalid("http", "proxy_protocol", "needs http.trusted_proxies");
        }
        raw.telemetry.check()?;
        super::bucket::check(&raw)?;
        check_cluster_keys(&raw)?;
        let prefetch = edge::check(&raw)?;
        let (http_advertise, grpc_advertise) = advertised(&raw)?;
        Ok(Config {
            policy: super::policy::options(&raw)?,
            gc: raw.gc.check()?,
            heal: heal::check(&raw.repair, &raw.scrub)?,
            tls: super::tls::check(&raw, &http_advertise)?,
            access: super::auth::check(&raw)?,
            seeds: super::enroll::check(&raw)?,
            trusted_proxies: trusted_proxies(&raw.http.trusted_proxies)?,
            raw,
            copies,
            write_copies,
            prefetch,
            http_advertise,
            grpc_advertise,
            is_secluded: false,
            given_keys: std::collections::BTreeSet::new(),
            is_in_image: false,
            warnings: Vec::new(),
            secret_files: Vec::new(),
        })
    }
}

impl Config {
    /// Returns this configuration with `raw`, which differs only in cluster keys.
    pub(super) fn with_raw(self, raw: RawConfig) -> Result<Config, ConfigError> {
        check_cluster_keys(&raw)?;
        Ok(Config {
            policy: super::policy::options(&raw)?,
            gc: raw.gc.check()?,
            heal: heal::check(&raw.repair, &raw.scrub)?,
            access: super::auth::check(&raw)?,
            raw,
            ..self
        })
    }
}

/// Checks the sections that have cluster keys, and whose options [`Config`] does not hold.
fn check_cluster_keys(raw: &RawConfig) -> Result<(), ConfigError> {
    check_limits(raw)?;
    check_times(raw)?;
    super::web::check(raw)?;
    raw.mirror.upstream()?;
    raw.notifications.webhooks()?;
    raw.backup.check()
}

fn node_id_of_pod(name: &str) -> Result<u64, ConfigError> {
    match name
        .rsplit_once('-')
        .map(|(_, ordinal)| ordinal.parse::<u32>())
    {
        Some(Ok(ordinal)) => Ok(u64::from(ordinal) + 1),
        _ => invalid(
            "node",
            "pod_name",
            format!("must end in an ordinal, such as argosy-0, not {name:?}"),
        ),
    }
}

pub(super) fn trusted_proxies(texts: &[String]) -> Result<Vec<IpNet>, ConfigError> {
    let network = |text: &String| {
        let parsed = text
            .parse()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        parsed.or_else(|_| {
            invalid(
                "http",
                "trusted_proxies",
                format!("{text:?} is not an address or a CIDR range"),
            )
        })
    };
    texts.iter().map(network).collect()
}

/// Regions and zones are compared with those that rules name, so they have one spelling.
fn check_place(key: &'static str, name: &str) -> Result<(), ConfigError> {
    let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if name.len() > MAX_PLACE_BYTES || !name.bytes().all(is_plain) {
        let message = format!(
            "must be at most {MAX_PLACE_BYTES} lower-case letters, digits or \"-\", not {name:?}"
        );
        return invalid("node", key, message);
    }
    Ok(())
}

/// The number of members, after checking that ids and addresses are distinct and this node is one of them.
fn check_members(raw: &RawConfig) -> Result<u32, ConfigError> {
    if raw.node.id == 0 {
        return invalid("node", "id", "node IDs start at 1");
    }
    let members = &raw.cluster.members;
    if members.is_empty() {
        return Ok(1);
    }
    let ids: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
    let addresses: BTreeSet<&str> = members.iter().map(|member| member.grpc.as_str()).collect();
    if ids.contains(&0) {
        return invalid("cluster", "members", "node IDs start at 1");
    }
    if ids.len() != members.len() {
        return invalid("cluster", "members", "two members have the same id");
    }
    if addresses.len() != members.len() {
        return invalid(
            "cluster",
            "members",
            "two members have the same gRPC address",
        );
    }
    if !ids.contains(&raw.node.id) {
        return invalid(
            "cluster",
            "members",
            format!("the member list does not include node.id {}", raw.node.id),
        );
    }
    for member in members {
        if !is_host_and_port(&member.grpc) {
            return invalid(
                "cluster",
                "members",
                format!("{:?} is not host:port", member.grpc),
            );
        }
    }
    u32::try_from(members.len()).or_else(|_| invalid("cluster", "members", "too many members"))
}

/// R and W by the rule of protocols.md section 0: f+1 <= W <= R <= N and W <= N-f.
fn check_copies(raw: &RawConfig, nodes: u32) -> Result<(u32, u32), ConfigError> {
    let section = &raw.replication;
    // How many others there are is not known before it is added. Consensus raises what is too little for them.
    let is_size_known = !raw.cluster.members.is_empty() || !raw.cluster.waits_to_be_added();
    let losses = (nodes - 1) / 2;
    let write_copies = if section.write_copies == 0 {
        losses + 1
    } else {
        section.write_copies
    };
    let copies = if section.copies == 0 {
        nodes.min(3).max(write_copies)
    } else {
        section.copies
    };
    if is_size_known && copies > nodes {
        return invalid(
            "replication",
            if section.copies == 0 {
                "write_copies"
            } else {
                "copies"
            },
            format!("{copies} copies need {copies} nodes, but the cluster has only {nodes}"),
        );
    }
    if write_copies > copies {
        return invalid(
            "replication",
            "write_copies",
            format!(
                "a push cannot wait for {write_copies} copies, because only {copies} copies are \
                 kept of each blob; lower this setting, or raise replication.copies"
            ),
        );
    }
    if section.allow_weak_durability || !is_size_known {
        return Ok((copies, write_copies));
    }
    if write_copies <= losses {
        let message = format!(
            "the cluster tolerates {losses} lost nodes, but losing that many could destroy all \
             {write_copies} copies of a newly pushed blob; use at least {}, or set \
             replication.allow_weak_durability = true",
            losses + 1
        );
        return invalid("replication", "write_copies", message);
    }
    if write_copies > nodes - losses {
        let message = format!(
            "{write_copies} copies cannot be made with {losses} of {nodes} nodes down; use at most {}",
            nodes - losses
        );
        return invalid("replication", "write_copies", message);
    }
    Ok((copies, write_copies))
}

fn check_raft(raw: &RawConfig) -> Result<(), ConfigError> {
    let raft = &raw.raft;
    if raft.heartbeat_ms == 0 {
        return invalid("raft", "heartbeat_ms", "must be at least 1");
    }
    if raft.election_min_ms < raft.heartbeat_ms.saturating_mul(3) {
        return invalid(
            "raft",
            "election_min_ms",
            "must be at least three heartbeats",
        );
    }
    if raft.election_max_ms <= raft.election_min_ms {
        return invalid(
            "raft",
            "election_max_ms",
            "must be more than election_min_ms",
        );
    }
    if raft.tick_ms < 10 || raft.tick_ms > LONGEST_TICK_MS {
        return invalid(
            "raft",
            "tick_ms",
            format!("must be from 10 to {LONGEST_TICK_MS}"),
        );
    }
    if raft.sync_max_ms < 10 {
        return invalid("raft", "sync_max_ms", "must be at least 10");
    }
    if raft.snapshot_entries < 100 {
        return invalid("raft", "snapshot_entries", "must be at least 100");
    }
    if raft.log_max_bytes < SHORTEST_LOG_BYTES {
        let message = format!("must be at least {SHORTEST_LOG_BYTES}");
        return invalid("raft", "log_max_bytes", message);
    }
    Ok(())
}

fn check_times(raw: &RawConfig) -> Result<(), ConfigError> {
    if raw.registry.bounded_ms == 0 {
        return invalid("registry", "bounded_ms", "must be at least 1");
    }
    if raw.replication.copies_timeout_ms == 0 {
        return invalid("replication", "copies_timeout_ms", "must be at least 1");
    }
    // A ticket is opened for two lifetimes and renewed after a third of one, at most every second. No tick may leap over that.
    let shortest_ms = 3 * raw.raft.tick_ms.max(1_000);
    let longest_ms = metadata::apply::MAX_TICKET_TTL_MS / 2;
    if !(shortest_ms..=longest_ms).contains(&raw.registry.upload_ttl_ms) {
        let message = format!(
            "must be from {shortest_ms} to {longest_ms}; the lower limit depends on raft.tick_ms"
        );
        return invalid("registry", "upload_ttl_ms", message);
    }
    Ok(())
}

/// Three files or none.
fn check_certificates(raw: &RawConfig) -> Result<(), ConfigError> {
    let grpc = &raw.grpc;
    let files = [
        ("authorities_file", &grpc.authorities_file),
        ("certificate_file", &grpc.certificate_file),
        ("key_file", &grpc.key_file),
    ];
    let is_missing = |(_, path): &&(_, &PathBuf)| path.as_os_str().is_empty();
    match files.iter().find(is_missing) {
        Some((key, _)) if files.iter().filter(is_missing).count() < files.len() => invalid(
            "grpc",
            key,
            "this setting is missing: the CA, certificate and key files must be set together",
        ),
        None if !raw.cluster.secret_file.as_os_str().is_empty() => invalid(
            "cluster",
            "secret_file",
            "cannot be combined with grpc.authorities_file: choose one of them",
        ),
        _ if !raw.cluster.secret_file.as_os_str().is_empty()
            && !raw.cluster.join_token_file.as_os_str().is_empty() =>
        {
            invalid(
                "cluster",
                "join_token_file",
                "cannot be combined with cluster.secret_file: choose one of them",
            )
        }
        _ => Ok(()),
    }
}

/// Clients expect `/v2/` at the root, so there can be no path.
fn check_external_url(text: &str) -> Result<(), ConfigError> {
    let origin = text.trim_end_matches('/');
    let host = origin.strip_prefix("https://");
    let host = host.or_else(|| origin.strip_prefix("http://"));
    let is_host = |host: &str| !host.contains('@') && host.parse::<http::uri::Authority>().is_ok();
    if text.is_empty() || host.is_some_and(is_host) {
        return Ok(());
    }
    let message = "must be a scheme and host without a path, such as https://registry.example.com";
    invalid("http", "external_url", message)
}

fn check_limits(raw: &RawConfig) -> Result<(), ConfigError> {
    let limits = &raw.limits;
    if limits.manifest_max_bytes == 0 || limits.manifest_max_bytes > MANIFEST_CEILING_BYTES {
        return invalid(
            "limits",
            "manifest_max_bytes",
            format!("must be from 1 to {MANIFEST_CEILING_BYTES}"),
        );
    }
    if limits.page_max == 0 || limits.page_max > 10_000 {
        return invalid("limits", "page_max", "must be from 1 to 10000");
    }
    if limits.request_memory_bytes < 16 << 20 {
        return invalid("limits", "request_memory_bytes", "must be at least 16 MiB");
    }
    if limits.header_max_bytes < 8 * 1024 {
        return invalid("limits", "header_max_bytes", "must be at least 8192");
    }
    if raw.storage.inline_max_bytes > 256 << 10 {
        return invalid("storage", "inline_max_bytes", "must be at most 262144");
    }
    for (key, value) in [
        ("uploads_max", limits.uploads_max as u64),
        ("connections_max", limits.connections_max as u64),
        ("header_timeout_ms", limits.header_timeout_ms),
        ("request_deadline_ms", limits.request_deadline_ms),
        ("body_idle_ms", limits.body_idle_ms),
    ] {
        if value == 0 {
            return invalid("limits", key, "must be at least 1");
        }
    }
    Ok(())
}

/// The addresses others are told, of HTTP and of gRPC: as configured, else those listened on. Who listens everywhere has
/// still to say where: in `cluster.members`, or nobody needs to know.
fn advertised(raw: &RawConfig) -> Result<(String, String), ConfigError> {
    let grpc = match told("grpc", &raw.grpc.listen, &raw.grpc.advertise)? {
        Told::Address(address) => address,
        Told::Port(port) => {
            let mut members = raw.cluster.members.iter();
            match members.find(|member| member.id == raw.node.id) {
                Some(own) => own.grpc.clone(),
                None if raw.cluster.waits_to_be_added() => {
                    let message = "must be set to an address that peers can reach when grpc.listen is a wildcard address";
                    return invalid("grpc", "advertise", message);
                }
                None => format!("127.0.0.1:{port}"),
            }
        }
    };
    let http = match told("http", &raw.http.listen, &raw.http.advertise)? {
        Told::Address(address) => address,
        Told::Port(port) => {
            let host = grpc.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
            format!("{host}:{port}")
        }
    };
    Ok((http, grpc))
}

/// What one front says of where it is.
enum Told {
    Address(String),
    /// It listens on every address of the machine.
    Port(u16),
}

fn told(section: &'static str, listen: &str, advertise: &str) -> Result<Told, ConfigError> {
    if !is_host_and_port(listen) {
        return invalid(section, "listen", format!("{listen:?} is not address:port"));
    }
    if !advertise.is_empty() {
        return match is_host_and_port(advertise) {
            true => Ok(Told::Address(advertise.to_owned())),
            false => invalid(
                section,
                "advertise",
                format!("{advertise:?} is not host:port"),
            ),
        };
    }
    Ok(match listen.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => Told::Port(address.port()),
        _ => Told::Address(listen.to_owned()),
    })
}

fn is_host_and_port(text: &str) -> bool {
    match text.rsplit_once(':') {
        Some((host, port)) => !host.is_empty() && port.parse::<u16>().is_ok(),
        None => false,
    }
}
