//! `clusterctl status`.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use comfy_table::Table;
use input::counted;
use proto::admin::{Member, StatusReply, Totals};
use serde_json::{Value, json};

use crate::client::{CommandError, Endpoints};
use crate::loss::BrokenImages;
use crate::output::{self, Format};
use crate::overview::{self, Row, look};
use crate::voters;

/// Clears a terminal and goes to its first line.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// So few that a row fits into 100 characters; JSON has more.
const COLUMNS: [&str; 9] = [
    "NODE",
    "GRPC",
    "ROLE",
    "STATE",
    "READY",
    "LAG",
    "BLOBS",
    "REPAIRS",
    "DISK FREE",
];

/// How to look.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Refresh at this interval (2 seconds if omitted) until interrupted.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
        value_parser = crate::values::seconds::<{ u64::MAX }>)]
    watch: Option<u64>,
}

/// Prints how the cluster is, once or again and again.
pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let Some(seconds) = arguments.watch else {
        let (first, rows, broken) = look_with_loss(endpoints).await?;
        match format {
            Format::Json => println!("{:#}", as_json(&first, &rows, &broken)),
            Format::Table => print_tables(endpoints, &first, &rows, &broken),
        }
        return Ok(());
    };
    loop {
        let looked = look_with_loss(endpoints).await;
        if io::stdout().is_terminal() && format == Format::Table {
            print!("{CLEAR}");
        }
        match (looked, format) {
            // A document on each line, for programs that read along.
            (Ok((first, rows, broken)), Format::Json) => {
                println!("{}", as_json(&first, &rows, &broken))
            }
            (Ok((first, rows, broken)), Format::Table) => {
                print_tables(endpoints, &first, &rows, &broken)
            }
            (Err(error @ (CommandError::Usage(_) | CommandError::Denied(_))), _) => {
                return Err(error);
            }
            // Whoever watches wants to see it come back.
            (Err(error), _) => eprintln!("clusterctl: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

/// The members, and what `status` prints as JSON.
pub(super) async fn document(endpoints: &Endpoints) -> Result<(Vec<Member>, Value), CommandError> {
    let (first, rows, broken) = look_with_loss(endpoints).await?;
    Ok((first.members.clone(), as_json(&first, &rows, &broken)))
}

async fn look_with_loss(
    endpoints: &Endpoints,
) -> Result<(StatusReply, Vec<Row>, BrokenImages), CommandError> {
    let (first, mut rows) = look(endpoints).await?;
    let first = overview::prefer_quorum(first, &mut rows);
    let first = first.confirmed_by(|id| {
        rows.iter()
            .any(|row| row.member.id == id && row.reply.is_some())
    });
    let broken = overview::broken_images(endpoints, &first, &rows).await;
    Ok((first, rows, broken))
}

/// Prints who belongs to the cluster.
pub(crate) async fn list_members(
    endpoints: &Endpoints,
    format: Format,
) -> Result<(), CommandError> {
    let (first, rows) = look(endpoints).await?;
    let is_leader = |row: &Row| overview::leader(&first, &rows) == Some(row.member.id);
    if format == Format::Json {
        let members = rows.iter().map(|row| {
            let (member, reply) = (&row.member, row.reply.as_ref());
            let state = match reply {
                Some(reply) if !reply.ready => format!("not ready: {}", reply.reason),
                _ => readiness(row).to_owned(),
            };
            json!({
                "id": member.id, "grpc_address": member.grpc_address, "voter": member.voter, "leader": is_leader(row),
                "duty": member.duty, "region": member.region, "zone": member.zone,
                "ready": reply.is_some_and(|reply| reply.ready), "state": state,
            })
        });
        println!("{:#}", Value::from_iter(members));
        return Ok(());
    }
    let mut table = output::table(&[
        "NODE", "GRPC", "HTTP", "VOTE", "LEADER", "DUTY", "REGION", "ZONE", "ANSWERS",
    ]);
    for row in &rows {
        let yes = |is: bool| if is { "yes" } else { "no" };
        let (member, reply) = (&row.member, row.reply.as_ref());
        table.add_row([
            &*member.id.to_string(),
            &member.grpc_address,
            reply.map_or("-", |reply| &reply.http_address),
            yes(member.voter),
            yes(is_leader(row)),
            &member.duty,
            &member.region,
            &member.zone,
            readiness(row),
        ]);
    }
    println!("{table}");
    print_reasons(&rows);
    Ok(())
}

fn readiness(row: &Row) -> &'static str {
    match &row.reply {
        None if row.refusal.is_some() => "refuses",
        None => "unreachable",
        Some(reply) if reply.ready => "ready",
        Some(_) => "not ready",
    }
}

/// Why nodes are not ready: too long for a table.
fn print_reasons(rows: &[Row]) {
    for line in overview::unready(rows)
        .into_iter()
        .chain(overview::obstacles(rows))
    {
        println!("{line}");
    }
}

/// The newest feature level that a member knows, and who must be upgraded before it is in force.
fn held_back_by(status: &StatusReply) -> (u32, Vec<u64>) {
    let levels = status.members.iter().map(|member| member.feature_level);
    let newest = levels.max().unwrap_or_default();
    let behind = status.members.iter();
    // One without a level has not introduced itself yet.
    let behind = behind.filter(|member| (1..newest).contains(&member.feature_level));
    (newest, behind.map(|member| member.id).collect())
}

/// What the cluster thinks of a node. Only its leader knows who is suspect.
fn state<'a>(member: &'a Member, rows: &[Row]) -> &'a str {
    let replies = rows.iter().filter_map(|row| row.reply.as_ref());
    let current = replies.filter(|reply| !overview::is_cut_off(reply, rows));
    let mut seen = current.flat_map(|reply| &reply.members);
    let is_silent = seen.any(|seen| seen.id == member.id && seen.silent_ms.is_some());
    match member.state.as_str() {
        "up" if is_silent => "suspect",
        "up" if rows
            .iter()
            .any(|row| row.member.id == member.id && row.reply.is_none()) =>
        {
            "unreachable"
        }
        state => state,
    }
}

/// Copies that all nodes are making now.
fn repairs_running(rows: &[Row]) -> u64 {
    let replies = rows.iter().filter_map(|row| row.reply.as_ref());
    replies.map(|reply| reply.repairs_running).sum()
}

fn voter_ids(rows: &[Row]) -> Vec<u64> {
    let voters = rows.iter().filter(|row| row.member.voter);
    voters.map(|row| row.member.id).collect()
}

/// Entries that a node has not applied of what the most advanced node has committed.
fn lag(row: &StatusReply, rows: &[Row]) -> u64 {
    let committed = rows
        .iter()
        .filter_map(|row| row.reply.as_ref())
        .map(|reply| reply.committed_index);
    committed
        .max()
        .unwrap_or(0)
        .saturating_sub(row.applied_index)
}

fn as_json(first: &StatusReply, rows: &[Row], broken: &BrokenImages) -> Value {
    let totals = first.totals.unwrap_or_default();
    let voters = voter_ids(rows).len();
    json!({
        "registry_id": first.registry_id,
        "cluster_id": first.cluster_id, "leader": overview::leader(first, rows), "term": first.term,
        "has_quorum": overview::with_quorum(first, rows).is_some(),
        "lost_blobs": totals.lost_blobs, "unavailable_blobs": totals.unavailable_blobs, "broken": broken.as_json(),
        "replication_differs": !overview::differing_settings(rows).is_empty(),
        "survival": first.survival, "zone_survival": first.zone_survival, "edges": overview::edges(rows),
        "voters": voters, "even_voters": voters > 0 && voters.is_multiple_of(2),
        "copies": first.copies, "write_copies": first.write_copies,
        "feature_level": first.feature_level, "held_back_by": held_back_by(first).1,
        "repositories": totals.repositories, "tags": totals.tags, "manifests": totals.manifests,
        "blobs": totals.blobs, "blob_bytes": totals.blob_bytes,
        "missing_copies": totals.missing_copies, "repairs_running": repairs_running(rows),
        "nodes": Value::from_iter(rows.iter().map(|row| node_as_json(row, rows))),
    })
}

fn node_as_json(row: &Row, rows: &[Row]) -> Value {
    let member = &row.member;
    let mut node = json!({
        "id": member.id, "grpc_address": member.grpc_address, "voter": member.voter,
        "reachable": row.reply.is_some(), "state": state(member, rows),
        "refusal": row.refusal,
        "needed_blobs": member.needed_blobs, "needed_bytes": member.needed_bytes,
        "duty": member.duty, "region": member.region, "zone": member.zone,
    });
    if let Some(reply) = &row.reply {
        let disk = reply.disk.unwrap_or_default();
        let said = json!({
            "http_address": reply.http_address, "version": reply.version, "commit": reply.commit, "role": reply.role,
            "ready": reply.ready, "reason": reply.reason, "term": reply.term,
            "last_log_index": reply.last_log_index, "committed_index": reply.committed_index,
            "applied_index": reply.applied_index, "lag_entries": lag(reply, rows),
            "blobs": reply.local_blobs, "repairs_running": reply.repairs_running,
            "has_quorum": reply.has_quorum(), "damaged_blobs": reply.damaged_blobs,
            "configured_copies": reply.configured_copies, "configured_write_copies": reply.configured_write_copies,
            "read_only": reply.is_read_only(), "obstacles": overview::obstacles_as_json(reply),
            "disk_total_bytes": disk.total_bytes, "disk_free_bytes": disk.free_bytes,
        });
        if let (Value::Object(node), Value::Object(said)) = (&mut node, said) {
            node.extend(said);
        }
    }
    node
}

fn print_tables(endpoints: &Endpoints, first: &StatusReply, rows: &[Row], broken: &BrokenImages) {
    let leader = match overview::with_quorum(first, rows).map(|reply| reply.leader_id) {
        Some(Some(id)) => format!("node {id}"),
        Some(None) => "none".to_owned(),
        None => "none, NO QUORUM".to_owned(),
    };
    let name = if first.cluster_id.is_empty() {
        "not initialised"
    } else {
        &first.cluster_id
    };
    println!(
        "cluster {name}   leader {leader}   term {}   log {}",
        first.term, first.committed_index
    );
    print_totals(
        first,
        &first.totals.unwrap_or_default(),
        repairs_running(rows),
    );
    println!("{}", table(rows));
    overview::edges(rows)
        .iter()
        .for_each(|edges| println!("{edges}"));
    overview::versions(rows).for_each(|line| println!("{line}"));
    print_reasons(rows);
    for member in rows.iter().map(|row| &row.member) {
        if member.state == "draining" {
            println!(
                "node {} is draining: {} with {} must be copied",
                member.id,
                counted(member.needed_blobs, "blob"),
                output::size(member.needed_bytes)
            );
        }
    }
    let mut settings = overview::differing_settings(rows);
    // Without a quorum, the effects of further losses would only bury the cause of the outage.
    if first.has_quorum() {
        settings.extend(overview::survival_lines(
            first.survival.as_ref(),
            first.zone_survival.as_ref(),
        ));
    }
    for line in overview::broken_lines(endpoints, broken)
        .iter()
        .chain(&settings)
    {
        println!("{line}");
    }
    if let Some(advice) = voters::advice(endpoints, &voter_ids(rows), &first.members) {
        println!("{advice}");
    }
}

fn print_totals(first: &StatusReply, totals: &Totals, repairs_running: u64) {
    println!(
        "{}   {}   {}   {}   {}",
        counted(totals.repositories, "repository"),
        counted(totals.tags, "tag"),
        counted(totals.manifests, "manifest"),
        counted(totals.blobs, "blob"),
        output::size(totals.blob_bytes)
    );
    println!(
        "copies per blob {} ({} before a push is acknowledged)   missing copies {}, \
         {repairs_running} being repaired",
        first.copies, first.write_copies, totals.missing_copies
    );
    if totals.lost_blobs + totals.unavailable_blobs > 0 {
        println!(
            "LOST blobs {}   blobs only on nodes that are down {}",
            totals.lost_blobs, totals.unavailable_blobs
        );
    }
    let (newest, behind) = held_back_by(first);
    if !behind.is_empty() {
        let behind: Vec<String> = behind.iter().map(|id| format!("node {id}")).collect();
        println!(
            "feature level {}; level {newest} becomes available once these are upgraded: {}",
            first.feature_level,
            behind.join(", ")
        );
    }
    println!();
}

fn table(rows: &[Row]) -> Table {
    let mut table = output::table(&COLUMNS);
    for row in rows.iter().filter(|row| !row.is_edge_in_order()) {
        let member = &row.member;
        let mut cells = vec![
            member.id.to_string(),
            member.grpc_address.clone(),
            "-".into(),
            state(member, rows).to_owned(),
            "no".into(),
        ];
        if let Some(reply) = &row.reply {
            let disk = reply.disk.unwrap_or_default();
            let free_percent =
                u128::from(disk.free_bytes) * 100 / u128::from(disk.total_bytes.max(1));
            cells[2].clone_from(&reply.role);
            if reply.role == "leader" && overview::is_cut_off(reply, rows) {
                cells[2] = "deposed".into();
            }
            cells[4] = if reply.ready { "yes" } else { "no" }.into();
            cells.extend([
                lag(reply, rows).to_string(),
                reply.local_blobs.to_string(),
                reply.repairs_running.to_string(),
                format!("{}, {free_percent} %", output::size(disk.free_bytes)),
            ]);
        }
        cells.resize(COLUMNS.len(), "-".into());
        table.add_row(cells);
    }
    table
}

#[cfg(test)]
mod tests {
    use proto::admin::Disk;

    use super::*;

    fn member(id: u64, state: &str) -> Member {
        Member {
            id,
            grpc_address: format!("10.100.100.{id}:5100"),
            voter: true,
            state: state.to_owned(),
            ..Member::default()
        }
    }

    /// Nodes 101 to 104: the first answers and leads.
    fn rows() -> Vec<Row> {
        let mut silent = member(102, "up");
        silent.silent_ms = Some(40_000);
        let reply = StatusReply {
            role: "follower".to_owned(),
            members: vec![member(101, "up"), silent],
            committed_index: 1_012_345,
            applied_index: 12_345,
            local_blobs: 9_999_999,
            repairs_running: 32,
            disk: Some(Disk {
                total_bytes: 1023 << 30,
                free_bytes: 1023 << 30,
            }),
            ..StatusReply::default()
        };
        let states = ["up", "up", "draining", "down"];
        let mut rows: Vec<Row> = (101..)
            .zip(states)
            .map(|(id, state)| Row {
                member: member(id, state),
                reply: None,
                refusal: None,
            })
            .collect();
        rows[0].reply = Some(reply);
        rows
    }

    #[test]
    fn a_row_fits_into_a_terminal() {
        let table = table(&rows()).to_string();
        assert_eq!(table.lines().count(), 5, "{table}");
        assert!(
            table.lines().all(|line| line.chars().count() <= 100),
            "{table}"
        );
    }

    #[test]
    fn a_deposed_leader_makes_nobody_suspect() {
        let mut rows = rows();
        rows[0].reply.as_mut().unwrap().role = "leader".to_owned();
        rows[1].reply.get_or_insert_default().has_quorum = Some(true);
        assert_eq!(state(&rows[1].member, &rows), "up");
        assert!(table(&rows).to_string().contains("deposed"));
        let deposed = rows[0].reply.clone().unwrap();
        let shown = overview::prefer_quorum(deposed, &mut rows);
        assert_eq!(Some(shown), rows[1].reply);
    }

    #[test]
    fn each_binary_is_named_with_its_nodes() {
        let row = |node_id, version: &str, commit: &str| Row {
            member: Member::default(),
            refusal: None,
            reply: Some(StatusReply {
                node_id,
                version: version.to_owned(),
                commit: commit.to_owned(),
                ..StatusReply::default()
            }),
        };
        let rows = [
            row(1, "0.4.0", "abc1234"),
            row(2, "0.3.0", ""),
            row(3, "0.4.0", "abc1234"),
        ];
        assert_eq!(
            Vec::from_iter(overview::versions(&rows)),
            [
                "version 0.3.0 on node 2",
                "version 0.4.0 (abc1234) on nodes 1, 3"
            ]
        );
    }

    #[test]
    fn states_and_repairs_are_told() {
        let told = as_json(&StatusReply::default(), &rows(), &BrokenImages::default());
        let states: Vec<&Value> = (0..4).map(|at| &told["nodes"][at]["state"]).collect();
        assert_eq!(states, ["up", "suspect", "draining", "down"]);
        assert_eq!(told["repairs_running"], 32);
        assert_eq!(told["even_voters"], true);
        assert_eq!(
            as_json(
                &StatusReply::default(),
                &rows()[..3],
                &BrokenImages::default()
            )["even_voters"],
            false
        );
    }
}
