//! `clusterctl certs rotate`: a new secret takes the place of the old one while the cluster serves.
//!
//! Every node has four secrets one after the other: the old one; the same, and the new one is trusted as well; the new one
//! signs, and the old one is still trusted; the new one. No node goes a step before all others are at most one behind. So any
//! two of them trust each other at any time, and wherever this ends too early, the same command goes on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use proto::admin::{GetAuthRequest, ReplaceSecretRequest, StatusReply};
use serde_json::json;
use tokio::time::Instant;
use trust::{Bearer, ClusterSecret, Credentials, TrustError};

use super::failed;
use crate::client::{self, CommandError, Endpoints};
use crate::commands::removal;
use crate::output::{Format, node_ids};

/// How long a node is waited for that does not answer in the middle: it may start again.
const PATIENCE: Duration = Duration::from_secs(60);
/// What a node does at each step, from the first that changes something.
const TOLD: [&str; 3] = [
    "trusts the new secret too",
    "signs with the new secret",
    "trusts only the new secret",
];

/// What every node has one after the other. Each was made from its secret, for an operator.
struct Rotation {
    steps: [Credentials; 4],
    /// Has the new secret and the old ones while the change is under way: it must not be lost before all nodes have it.
    unfinished: PathBuf,
    /// It was there: an earlier command began this change.
    is_resumed: bool,
}

impl Rotation {
    /// Goes on with a change that did not end, or plans a new one.
    fn of(file: &Path) -> Result<Rotation, CommandError> {
        let old = ClusterSecret::load(file).map_err(failed)?;
        let mut name = file.as_os_str().to_owned();
        name.push(".next");
        let unfinished = PathBuf::from(name);
        let is_resumed = unfinished.exists();
        let planned = match is_resumed {
            true => ClusterSecret::load(&unfinished).map_err(failed)?,
            false => ClusterSecret::generate().before(&old),
        };
        if !planned.has_all_of(&old) {
            let (file, unfinished) = (file.display(), unfinished.display());
            return Err(CommandError::Refused(format!(
                "{unfinished} is from an interrupted rotation, but {file} has changed since then. \
                 Run `clusterctl certs status`. If all nodes use the secret in {file}, remove \
                 {unfinished}"
            )));
        }
        let (new, old) = planned.split();
        let both = old.before(&new);
        let issue = |secret| Credentials::issue(secret, Bearer::Operator).map_err(failed);
        Ok(Rotation {
            steps: [issue(&old)?, issue(&both)?, issue(&planned)?, issue(&new)?],
            unfinished,
            is_resumed,
        })
    }

    fn secret(&self, step: usize) -> Result<&ClusterSecret, CommandError> {
        let secret = self.steps.get(step).and_then(|step| step.secret.as_ref());
        secret.ok_or_else(|| failed(TrustError::NoSecret))
    }

    /// Saves the old secret beside `file`, named by its fingerprint.
    fn keep_old(&self, file: &Path) -> Result<PathBuf, CommandError> {
        let mut name = file.as_os_str().to_owned();
        name.push(format!(".old-{:.8}", self.steps[0].fingerprints().concat()));
        let kept = PathBuf::from(name);
        if !kept.exists() {
            self.secret(0)?.save(&kept).map_err(failed)?;
        }
        Ok(kept)
    }

    /// At which step a node is that trusts these.
    fn step_of(&self, authorities: &[String]) -> usize {
        let is_there = |step: &Credentials| step.fingerprints() == authorities;
        self.steps.iter().rposition(is_there).unwrap_or_default()
    }

    /// Asks the first of these nodes that answers, at whatever step it is.
    async fn status(&self, nodes: &Endpoints) -> Result<StatusReply, CommandError> {
        let [_, by_old, by_new, _] = &self.steps;
        match client::status(&nodes.with(by_old)).await {
            Ok(reply) => Ok(reply),
            // Of the two errors the first says more: a node that is away is away for both.
            Err(error) => {
                let asked = client::status(&nodes.with(by_new)).await;
                asked.map_err(|_| error)
            }
        }
    }

    /// The absent edges, except those that have just become ready. One that responds without a quorum cannot save a secret.
    async fn absent_edges(&self, endpoints: &Endpoints) -> Result<Vec<u64>, CommandError> {
        let mut edges = self.status(endpoints).await?.members;
        edges.retain(|member| member.absent_ms.is_some());
        let is_ready = async |edge: &Endpoints| self.status(edge).await.is_ok_and(|one| one.ready);
        let mut absent = client::on_each(endpoints, &edges, is_ready).await;
        absent.retain(|(_, is_ready)| !is_ready);
        Ok(absent.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns the members that remain.
    async fn remove_edges(
        &self,
        endpoints: &Endpoints,
        edges: &[u64],
    ) -> Result<Vec<Node>, CommandError> {
        let [_, by_old, by_new, _] = self.steps.each_ref().map(|step| endpoints.with(step));
        let has_old = client::status(&by_old).await.is_ok();
        for &edge in edges {
            removal::remove_edge(if has_old { &by_old } else { &by_new }, edge).await?;
            eprintln!("node {edge} is removed");
        }
        eprintln!(
            "clusterctl: warning: {} may serve the old images and accept the old logins until you \
             stop each removed edge. To bring a removed edge back, give it the new secret, empty \
             its data directory and start it",
            node_ids(edges.iter().copied())
        );
        let attempt = async || self.members(endpoints, &[]).await;
        client::insist(endpoints, Instant::now() + PATIENCE, attempt).await
    }

    /// Every member but those that are `leaving`, by its number. One that was left out would stay behind, and nobody would
    /// trust it any more.
    async fn members(
        &self,
        endpoints: &Endpoints,
        leaving: &[u64],
    ) -> Result<Vec<Node>, CommandError> {
        let ids = |reply: &StatusReply| -> BTreeSet<u64> {
            reply.members.iter().map(|member| member.id).collect()
        };
        let first = self.status(endpoints).await?;
        if first.members.is_empty() {
            let reason = "the contacted node is not a member of a cluster yet";
            return Err(CommandError::Refused(reason.into()));
        }
        let mut nodes = Vec::new();
        for member in first
            .members
            .iter()
            .filter(|one| !leaving.contains(&one.id))
        {
            let endpoints = endpoints.of_node(member.id, &member.grpc_address);
            let away = |why: String| {
                CommandError::Unavailable(format!(
                    "node {}: {why}; rotation requires every member to be reachable",
                    member.id
                ))
            };
            let asked = self.status(&endpoints).await;
            let reply = asked.map_err(|error| away(error.to_string()))?;
            if reply.node_id != member.id {
                let other = reply.node_id;
                return Err(away(format!(
                    "the address {} belongs to node {other}",
                    member.grpc_address
                )));
            }
            // A node that was added with the old secret alone, and does not know the leader's any more, knows nobody.
            if !reply.members.is_empty() && ids(&reply) != ids(&first) {
                return Err(away(
                    "this node's member list differs from that of the first node contacted".into(),
                ));
            }
            nodes.push(Node {
                id: member.id,
                endpoints,
                step: self.step_of(&reply.authorities),
            });
        }
        nodes.sort_by_key(|node| node.id);
        Ok(nodes)
    }

    /// Takes a node to its next step.
    async fn advance(&self, node: &Node) -> Result<(), CommandError> {
        let wanted = self.secret(node.step + 1)?.to_text();
        let known = self.secret(1)?.to_text();
        // Good at this step and at the next: an answer may be lost.
        let endpoints = match self.steps.get(node.step) {
            Some(step) => node.endpoints.with(step),
            None => return Ok(()),
        };
        let attempt = async || {
            let request = client::request(ReplaceSecretRequest {
                wanted: wanted.clone(),
                known: known.clone(),
            });
            let mut client = client::connect(&endpoints).await?;
            client.replace_secret(request).await?;
            Ok(())
        };
        let done = client::insist(&endpoints, Instant::now() + PATIENCE, attempt).await;
        done.map_err(|error| CommandError::Refused(format!("node {}: {error}", node.id)))?;
        if let Some(told) = TOLD.get(node.step) {
            eprintln!("node {} {told}", node.id);
        }
        Ok(())
    }

    /// Takes all nodes to the last step, and returns their numbers.
    async fn advance_all(
        &self,
        endpoints: &Endpoints,
        mut nodes: Vec<Node>,
    ) -> Result<Vec<u64>, CommandError> {
        let known: BTreeSet<u64> = nodes.iter().map(|node| node.id).collect();
        loop {
            let now: BTreeSet<u64> = nodes.iter().map(|node| node.id).collect();
            if let Some(new) = now.difference(&known).next() {
                return Err(CommandError::Refused(format!(
                    "node {new} was added during the rotation, possibly with a leaked secret, so \
                     it was not sent the new secret. If you trust the node, retry this command. \
                     Otherwise remove the node"
                )));
            }
            let least = nodes.iter().map(|node| node.step).min();
            if least.is_none_or(|least| least + 1 >= self.steps.len()) {
                for gone in known.difference(&now) {
                    eprintln!(
                        "clusterctl: node {gone} was removed during the rotation and may have the \
                         new secret; rotate again to replace that secret"
                    );
                }
                return Ok(now.into_iter().collect());
            }
            for node in nodes.iter().filter(|node| Some(node.step) == least) {
                self.advance(node).await?;
            }
            // Asked again: a node may have joined meanwhile, with the secret of whoever let it in, or with a stolen one.
            let attempt = async || self.members(endpoints, &[]).await;
            nodes = client::insist(endpoints, Instant::now() + PATIENCE, attempt).await?;
        }
    }
}

struct Node {
    id: u64,
    endpoints: Endpoints,
    step: usize,
}

/// Revoking them unasked would fail the pushes that are under way.
async fn advise_on_tokens(endpoints: &Endpoints) {
    let Ok(mut access) = client::access(endpoints).await else {
        return;
    };
    let status = access
        .get_auth(client::request(GetAuthRequest::default()))
        .await;
    if status.is_ok_and(|status| status.get_ref().enabled) {
        let revoke = endpoints.command("auth rotate-key --revoke");
        eprintln!(
            "clusterctl: if the old secret leaked, the token signing keys in backups may be \
             exposed too. In that case, run: {revoke}"
        );
    }
}

/// Replaces the secret of all nodes, and then the one in `file`.
pub(super) async fn run(
    endpoints: &Endpoints,
    file: &Path,
    removes_absent_edges: bool,
    format: Format,
) -> Result<(), CommandError> {
    let rotation = Rotation::of(file)?;
    let absent = rotation.absent_edges(endpoints).await?;
    if !absent.is_empty() && !removes_absent_edges {
        return Err(CommandError::Unavailable(format!(
            "rotation requires every member to be reachable, and these edges are absent: {}; start them, or pass \
             --remove-absent-edges",
            node_ids(absent)
        )));
    }
    // Nothing is removed unless the rotation can begin.
    let mut nodes = rotation.members(endpoints, &absent).await?;
    if !absent.is_empty() {
        nodes = rotation.remove_edges(endpoints, &absent).await?;
    }
    if rotation.is_resumed {
        eprintln!(
            "clusterctl: resuming the rotation saved in {}; run this command again afterwards for a fresh secret",
            rotation.unfinished.display()
        );
    } else {
        let planned = rotation.secret(2)?;
        planned.save(&rotation.unfinished).map_err(failed)?;
    }
    let kept = rotation.keep_old(file)?;
    let replaced = rotation.advance_all(endpoints, nodes).await;
    let nodes = replaced.inspect_err(|_| {
        eprintln!("clusterctl: the rotation is incomplete; fix the error and run the same command to resume");
    })?;
    let (new, known) = (rotation.secret(3)?, rotation.secret(1)?);
    new.replace(file, known).map_err(failed)?;
    std::fs::remove_file(&rotation.unfinished).map_err(|error| {
        CommandError::Refused(format!("{}: {error}", rotation.unfinished.display()))
    })?;
    eprintln!(
        "clusterctl: keep the old secret, now in {}: you need it as --old-secret-file to restore \
         older backups. Store a copy of the new secret on another machine",
        kept.display()
    );
    advise_on_tokens(&endpoints.with(&rotation.steps[3])).await;
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "replaced": nodes, "removed_edges": absent, "old_secret_file": kept.to_string_lossy() })
        ),
        Format::Table => println!(
            "rotated the secret on every node and in {}. The old secret is no longer valid, nor \
             are the join tokens and operator certificates that were issued with it",
            file.display()
        ),
    }
    Ok(())
}
