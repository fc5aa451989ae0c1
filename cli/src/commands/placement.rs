//! `clusterctl placement`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Subcommand;
use input::{counted, plural};
use proto::admin::placement_client::PlacementClient;
use proto::admin::{
    BlobPlacement, ExplainPlacementRequest, GoalRequest, PlacedCopy, PlacementRule,
    PlacementStatusReply, PlacementStatusRequest, RepositoryPlacement, SetPlacementRulesRequest,
};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Connection, Endpoints};
use crate::output::{self, Format};
use crate::placement_rules::RulesFile;

/// How long new rules wait for nodes that are behind.
const LAG_TIME: Duration = Duration::from_secs(10);
/// Between two looks at them.
const PAUSE: Duration = Duration::from_millis(100);

/// What to do about placement.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the placement rules as a file for `placement set`.
    Rules,
    /// Replace all placement rules with those in a file.
    Set {
        /// TOML file of placement rules.
        file: PathBuf,
        /// Show how many copies would be created and dropped, without changing the rules.
        #[arg(long)]
        dry_run: bool,
        /// Go ahead even if content would leave its regions, or if the file has no rules.
        #[arg(long, short)]
        yes: bool,
    },
    /// Show missing and misplaced copies per rule, and the blobs stored in only one region or zone.
    Status,
    /// Show or set the survival goal: whether the quorum and the blobs must survive the loss of a zone or of a region.
    Goal {
        /// The goal to set. With `region`, a push waits until its blobs are stored in a second region.
        #[arg(value_parser = ["zone", "region"], ignore_case = true)]
        goal: Option<String>,
    },
    /// Show a blob's copies and the rules that allow them, or a repository's copies outside its regions.
    Explain {
        /// Blob digest or repository name.
        #[arg(value_name = "DIGEST|REPOSITORY")]
        what: String,
    },
}

/// Runs a placement command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    command: Command,
    format: Format,
) -> Result<(), CommandError> {
    let mut client = client::placement(endpoints).await?;
    match command {
        Command::Rules => rules(&mut client, format).await,
        Command::Set { file, dry_run, yes } => {
            let file = RulesFile::read(&file)?;
            set(endpoints, &mut client, file, (dry_run, yes), format).await
        }
        Command::Status => {
            let reply = status(&mut client).await?;
            match format {
                Format::Json => println!("{:#}", status_as_json(&reply)),
                Format::Table => print_status(&reply),
            }
            Ok(())
        }
        Command::Goal { goal: wanted } => goal(&mut client, wanted, format).await,
        Command::Explain { what } => explain(&mut client, what, format).await,
    }
}

/// The rules, and how they are fulfilled.
pub(super) async fn status(
    client: &mut PlacementClient<Connection>,
) -> Result<PlacementStatusReply, CommandError> {
    let reply = client.status(client::request(PlacementStatusRequest {}));
    Ok(reply.await?.into_inner())
}

/// After a restore, returns the number of rules. Until its links are counted under them, a blob could be copied to any node.
pub(super) async fn await_recount(endpoints: &Endpoints) -> Result<usize, CommandError> {
    let ask = async || status(&mut client::placement(endpoints).await?).await;
    loop {
        let now = client::insist_through_election(endpoints, ask).await?;
        if now.recounting.is_none() {
            return Ok(RulesFile::of(now).rules.len());
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

async fn goal(
    client: &mut PlacementClient<Connection>,
    wanted: Option<String>,
    format: Format,
) -> Result<(), CommandError> {
    let goal = wanted.unwrap_or_default().to_lowercase();
    let goal = client
        .goal(client::request(GoalRequest { goal }))
        .await?
        .into_inner()
        .goal;
    match format {
        Format::Json => println!("{:#}", json!({ "goal": goal })),
        Format::Table if goal.is_empty() => {
            println!("no survival goal is chosen; the cluster behaves as if the goal were `zone`")
        }
        Format::Table => {
            println!(
                "the survival goal is {goal}; `clusterctl health` says whether the cluster meets \
                 this goal"
            )
        }
    }
    Ok(())
}

async fn rules(
    client: &mut PlacementClient<Connection>,
    format: Format,
) -> Result<(), CommandError> {
    let file = RulesFile::of(status(client).await?);
    match format {
        Format::Json => println!("{:#}", json!(file)),
        Format::Table => print!("{}", file.to_toml()?),
    }
    Ok(())
}

async fn set(
    endpoints: &Endpoints,
    client: &mut PlacementClient<Connection>,
    file: RulesFile,
    (dry_run, yes): (bool, bool),
    format: Format,
) -> Result<(), CommandError> {
    let expected_revision = match file.revision {
        Some(revision) => revision,
        None => status(client).await?.revision,
    };
    let rules = file.rules.into_iter().map(PlacementRule::from);
    let reply = client.set_rules(client::request(SetPlacementRulesRequest {
        expected_revision,
        rules: rules.collect(),
        dry_run,
        yes,
    }));
    let reply = reply.await?.into_inner();
    if dry_run {
        if !reply.harm.is_empty() {
            output::remark(
                "warning",
                &format!("{}; the change needs --yes", reply.harm),
            );
        }
        let rules = reply.rules.iter().map(rule_as_json);
        match format {
            Format::Json => println!("{:#}", json!({ "rules": Value::from_iter(rules) })),
            Format::Table => print_rules(&reply.rules),
        }
        return Ok(());
    }
    let revision = reply.revision;
    let behind = nodes_behind(endpoints, revision).await?;
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "revision": revision, "nodes_behind": behind })
        ),
        Format::Table => println!("placement rules of revision {revision} are active"),
    }
    for node in behind {
        eprintln!(
            "clusterctl: node {node} has not confirmed the new rules; it places uploads by the old rules until it \
             catches up"
        );
    }
    Ok(())
}

/// The members that have not applied a revision after a while. Who opens an upload decides by the rules it knows where the
/// bytes go, so rules are kept from the moment on when every node has them. Nodes that do not answer are not waited for.
async fn nodes_behind(endpoints: &Endpoints, revision: u64) -> Result<Vec<u64>, CommandError> {
    let deadline = Instant::now() + LAG_TIME;
    let members = client::status(endpoints).await?.members;
    loop {
        let (mut behind, mut silent) = (Vec::new(), Vec::new());
        let status = async |node: &Endpoints| client::status(node).await;
        for (id, reply) in client::on_each(endpoints, &members, status).await {
            match reply {
                Ok(reply) if reply.applied_index >= revision => {}
                Ok(_) => behind.push(id),
                Err(_) => silent.push(id),
            }
        }
        if behind.is_empty() || Instant::now() >= deadline {
            behind.append(&mut silent);
            behind.sort_unstable();
            return Ok(behind);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn explain(
    client: &mut PlacementClient<Connection>,
    what: String,
    format: Format,
) -> Result<(), CommandError> {
    // A repository has no colon in its name.
    let (digest, repository) = match what.contains(':') {
        true => (what.clone(), String::new()),
        false => (String::new(), what.clone()),
    };
    let request = ExplainPlacementRequest { digest, repository };
    let reply = client.explain(client::request(request)).await?.into_inner();
    match (reply.blob, reply.repository, format) {
        (Some(blob), _, Format::Json) => println!("{:#}", blob_as_json(&what, &blob)),
        (Some(blob), _, Format::Table) => print_lines(&describe_blob(&blob)),
        (None, Some(placed), Format::Json) => println!("{:#}", repository_as_json(&what, &placed)),
        (None, Some(placed), Format::Table) => print_lines(&describe_repository(&what, &placed)),
        (None, None, _) => {
            return Err(CommandError::Refused(
                "the node sent an empty response".into(),
            ));
        }
    }
    Ok(())
}

fn print_lines(lines: &[String]) {
    lines.iter().for_each(|line| println!("{line}"));
}

fn rule_as_json(rule: &PlacementRule) -> Value {
    json!({
        "id": rule.id, "repositories": rule.repositories, "regions": rule.regions,
        "copies": rule.copies, "acknowledge": rule.acknowledge, "blobs": rule.blobs,
        "bytes": rule.bytes, "missing_copies": rule.missing_copies,
        "misplaced_copies": rule.misplaced_copies,
    })
}

fn status_as_json(reply: &PlacementStatusReply) -> Value {
    let places = reply.places.iter().map(|place| {
        json!({
            "region": place.region, "zone": place.zone, "nodes": place.nodes,
            "blobs_only_here": place.blobs_only_here, "bytes_only_here": place.bytes_only_here,
        })
    });
    json!({
        "revision": reply.revision, "recounting": reply.recounting, "copies": reply.copies,
        "write_copies": reply.write_copies, "places": Value::from_iter(places),
        "rules": Value::from_iter(reply.rules.iter().map(rule_as_json)),
    })
}

fn copy_as_json(copy: &PlacedCopy) -> Value {
    json!({
        "node": copy.node_id, "region": copy.region, "zone": copy.zone, "state": copy.state,
        "allowed_by": copy.allowed_by,
    })
}

fn blob_as_json(digest: &str, blob: &BlobPlacement) -> Value {
    let links = blob.links.iter();
    let links = links.map(|link| json!({ "repository": link.repository, "rule": link.rule }));
    json!({
        "digest": digest, "size_bytes": blob.size_bytes, "condemned": blob.condemned,
        "links": Value::from_iter(links), "missing_on": blob.makers,
        "copies": Value::from_iter(blob.copies.iter().map(copy_as_json)),
    })
}

fn repository_as_json(name: &str, placed: &RepositoryPlacement) -> Value {
    let outside = placed.outside.iter().map(|copy| {
        let mut value = copy_as_json(copy);
        value["digest"] = json!(copy.digest);
        value
    });
    let rule = placed.rule.clone().unwrap_or_default();
    json!({
        "repository": name, "rule": rule.id, "regions": rule.regions, "blobs": placed.blobs,
        "bytes": placed.bytes, "missing_copies": placed.missing_copies,
        "outside_copies": placed.outside_copies, "misplaced_copies": placed.misplaced_copies,
        "outside": Value::from_iter(outside),
    })
}

fn print_rules(rules: &[PlacementRule]) {
    let mut table = output::table(&[
        "RULE",
        "REPOSITORIES",
        "REGIONS",
        "COPIES",
        "ACKNOWLEDGE",
        "BLOBS",
        "BYTES",
        "MISSING",
        "MISPLACED",
    ]);
    for rule in rules {
        let copies = match rule.copies {
            0 => "-".to_owned(),
            copies => copies.to_string(),
        };
        table.add_row(vec![
            rule.id.to_string(),
            rule.repositories.clone(),
            regions(rule),
            copies,
            rule.acknowledge.clone(),
            rule.blobs.to_string(),
            output::size(rule.bytes),
            rule.missing_copies.to_string(),
            rule.misplaced_copies.to_string(),
        ]);
    }
    println!("{table}");
}

fn regions(rule: &PlacementRule) -> String {
    match rule.regions.is_empty() {
        true => "all".to_owned(),
        false => rule.regions.join(", "),
    }
}

fn print_status(reply: &PlacementStatusReply) {
    print_rules(&reply.rules);
    match reply.recounting.as_deref() {
        None => {}
        Some("") => println!("\nthe new rules are about to be applied to repositories"),
        Some(name) => {
            println!("\napplying the new rules to repositories, oldest first: now at {name}")
        }
    }
    if reply.places.is_empty() {
        return;
    }
    println!();
    let mut table = output::table(&["REGION", "ZONE", "NODES", "BLOBS ONLY HERE", "BYTES"]);
    for place in &reply.places {
        table.add_row(vec![
            place.region.clone(),
            place.zone.clone(),
            place.nodes.to_string(),
            place.blobs_only_here.to_string(),
            output::size(place.bytes_only_here),
        ]);
    }
    println!("{table}");
}

fn describe_copy(copy: &PlacedCopy) -> String {
    let place = [&copy.region, &copy.zone].map(String::as_str);
    let place = place.into_iter().filter(|name| !name.is_empty());
    let place: Vec<&str> = place.collect();
    let place = match place.is_empty() {
        true => String::new(),
        false => format!(" in {}", place.join(", zone ")),
    };
    let right = match &copy.allowed_by[..] {
        [] => "misplaced, will be dropped once the required copies exist".to_owned(),
        rules => format!("allowed by rule {}", numbers(rules)),
    };
    format!(
        "copy on node {}{place}, which is {}: {right}",
        copy.node_id, copy.state
    )
}

fn numbers(numbers: &[u64]) -> String {
    let numbers: Vec<String> = numbers.iter().map(u64::to_string).collect();
    numbers.join(", ")
}

fn describe_blob(blob: &BlobPlacement) -> Vec<String> {
    let mut lines = vec![format!(
        "{} in {}",
        output::size(blob.size_bytes),
        counted(blob.copies.len(), "copy")
    )];
    let links = blob.links.iter();
    lines.extend(links.map(|link| format!("linked by {}: rule {}", link.repository, link.rule)));
    if blob.links.is_empty() {
        lines.push(
            "no repository references the blob, so its copies stay where they are until garbage \
             collection deletes the blob"
                .to_owned(),
        );
    }
    lines.extend(blob.copies.iter().map(describe_copy));
    lines.push(match &blob.makers[..] {
        _ if blob.condemned => {
            "condemned (scheduled for deletion): missing copies are not repaired".to_owned()
        }
        [] => "no copy is missing".to_owned(),
        makers => format!("a copy is missing on node {}", numbers(makers)),
    });
    lines
}

fn describe_repository(name: &str, placed: &RepositoryPlacement) -> Vec<String> {
    let rule = placed.rule.clone().unwrap_or_default();
    let mut lines = vec![format!(
        "{name}: rule {}, regions {}; {}, {}, {} missing",
        rule.id,
        regions(&rule),
        counted(placed.blobs, "blob"),
        output::size(placed.bytes),
        counted(placed.missing_copies, "copy")
    )];
    if placed.outside_copies == 0 {
        lines.push("no copy of any blob is outside these regions".to_owned());
        return lines;
    }
    lines.push(format!(
        "{} outside these regions; for {} of them, the location is not allowed by the rule of any other \
         repository either",
        plural(placed.outside_copies, "copy is", "copies are"),
        placed.misplaced_copies
    ));
    let outside = placed.outside.iter();
    lines.extend(outside.map(|copy| format!("{}: {}", copy.digest, describe_copy(copy))));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_told_with_its_right() {
        let mut copy = PlacedCopy {
            node_id: 4,
            region: "us".into(),
            zone: "us-1".into(),
            state: "up".into(),
            allowed_by: vec![1, 3],
            digest: String::new(),
        };
        assert_eq!(
            describe_copy(&copy),
            "copy on node 4 in us, zone us-1, which is up: allowed by rule 1, 3"
        );
        copy.allowed_by.clear();
        assert!(describe_copy(&copy).contains("misplaced, will be dropped"));
        let mut placed = RepositoryPlacement::default();
        let proof = "no copy of any blob is outside these regions";
        assert_eq!(describe_repository("a", &placed)[1], proof);
        placed.outside_copies = 1;
        placed.outside.push(copy);
        assert_eq!(describe_repository("a", &placed).len(), 3);
    }
}
