//! `clusterctl recover`: which node goes on after the quorum was lost, and at what cost.
//!
//! It changes nothing. The step that cannot be undone needs the directory of a stopped node, and so is `argosy recover`
//! (decision 17).

use std::collections::BTreeSet;

use futures::future::join_all;
use input::plural;
use proto::admin::{CountOutsideRequest, Member, StatusReply};
use serde::Serialize;

use crate::client::{self, CommandError, Endpoints};
use crate::output::Format;

/// What to do.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Plan {
    /// The node that goes on.
    node: u64,
    /// Where its log ends. What was acknowledged later is lost.
    last_log_index: u64,
    /// Blobs that have no copy on it.
    blobs_elsewhere: u64,
    /// Voters that do not answer.
    silent: Vec<u64>,
    /// All other voters.
    without: Vec<u64>,
    /// The other reachable nodes, learners and edges too: their blobs can be salvaged.
    survivors: Vec<u64>,
    /// Blobs with no counted copy on any reachable node; `None` if the node is too old to tell.
    blobs_on_no_survivor: Option<u64>,
    /// False for a witness, which cannot receive salvaged blobs.
    holds_blobs: bool,
    /// Where the node that goes on is reached.
    grpc_address: String,
}

/// Asks all members, and prints the plan.
pub(crate) async fn run(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let mut plan = plan(&ask_all(endpoints).await?).map_err(CommandError::Refused)?;
    plan.blobs_on_no_survivor = count_outside(endpoints, &plan).await;
    if format == Format::Json {
        println!("{:#}", serde_json::json!(plan));
        return Ok(());
    }
    let (node, silent) = (plan.node, listed(&plan.silent));
    println!(
        "unreachable voters: {silent}. Restart them if you can, because a restart loses no data."
    );
    println!(
        "Otherwise recover from node {node}. This loses writes acknowledged after log index {}.",
        plan.last_log_index
    );
    println!(
        "{} no copy on that node.",
        plural(plan.blobs_elsewhere, "blob has", "blobs have")
    );
    if plan.without.len() == 1 {
        println!(
            "If the lost node was the only voter, its last pushes may have had no second copy yet."
        );
    }
    if let Some(blobs) = plan.blobs_on_no_survivor {
        println!(
            "{} no copy on any reachable node; the missing data may still be in an edge's cache, on a \
             readable disk or in a backup.",
            plural(blobs, "blob has", "blobs have")
        );
    }
    if let Some(pod) = proto::status::pod_at(&plan.grpc_address) {
        print_helm_values(pod, &plan.without);
        return Ok(());
    }
    println!(
        "Stop all nodes. Only node {node} may ever be started again. Then run this command on the \
         host of node {node}, as the user that runs the node:"
    );
    println!(
        "    argosy recover --config FILE --without {}",
        listed(&plan.without)
    );
    if plan.blobs_elsewhere > 0 {
        print_salvage(&plan);
    }
    Ok(())
}

fn print_helm_values(pod: &str, without: &[u64]) {
    // Repeat `--without` for each node, because `helm --set` would split a list at its commas.
    let flags = String::from_iter(without.iter().map(|node| format!(" --without {node}")));
    println!(
        "Follow deploy/docs/kubernetes.md, Recover from quorum loss, and pass these values to \
         `helm upgrade`:"
    );
    println!("    --set offline.pod={pod} --set 'offline.command=recover{flags}'");
}

fn print_salvage(plan: &Plan) {
    println!("Start node {}.", plan.node);
    let target = if plan.holds_blobs {
        &plan.grpc_address
    } else {
        println!(
            "That node is a witness and stores no blobs. Add a node with a new data directory to \
             receive the blobs."
        );
        "NEW_NODE:PORT"
    };
    // Its own directory can hold copies that the log had not counted yet, or had trimmed.
    let nodes = listed(&[&[plan.node], &plan.survivors[..]].concat());
    println!(
        "Then run this command on the hosts of nodes {nodes}, and on any other host where a \
         node's data directory is still readable:"
    );
    println!("    argosy salvage --config FILE --to {target}");
}

async fn count_outside(endpoints: &Endpoints, plan: &Plan) -> Option<u64> {
    let nodes = [&plan.survivors[..], &[plan.node]].concat();
    let mut client = client::heal(&endpoints.of_node(plan.node, &plan.grpc_address))
        .await
        .ok()?;
    let counted = client.count_outside(client::request(CountOutsideRequest { nodes }));
    Some(counted.await.ok()?.into_inner().blobs)
}

/// Asks every member that any of them knows: the first one may have been away for long.
async fn ask_all(endpoints: &Endpoints) -> Result<Vec<StatusReply>, CommandError> {
    let first = client::status(endpoints).await?;
    let cluster_id = first.cluster_id.clone();
    let ask = async |member: &Member| {
        let reply = client::status(&endpoints.of(member)).await;
        // Something else may run at its address, such as a node with an empty disk.
        reply
            .ok()
            .filter(|reply| reply.node_id == member.id && reply.cluster_id == cluster_id)
    };
    let mut asked = BTreeSet::from([first.node_id]);
    let mut replies = vec![first];
    loop {
        let members = replies.iter().flat_map(|reply| &reply.members);
        let new = join_all(members.filter(|member| asked.insert(member.id)).map(&ask)).await;
        if new.is_empty() {
            return Ok(replies);
        }
        replies.extend(new.into_iter().flatten());
    }
}

/// Chooses among those that answered as an election would: the log that ends with the latest leader, then the longest (Raft,
/// section 5.4.1).
fn plan(replies: &[StatusReply]) -> Result<Plan, String> {
    if let Some(reply) = replies.iter().find(|reply| reply.has_quorum()) {
        let node = reply.node_id;
        return Err(format!(
            "the quorum is not lost: node {node} is in contact with a majority of the voters"
        ));
    }
    let voters = |reply: &StatusReply| -> Vec<u64> {
        let voting = reply.members.iter().filter(|member| member.voter);
        voting.map(|member| member.id).collect()
    };
    let best = replies
        .iter()
        .filter(|reply| {
            // A spare has all metadata too. An edge never votes.
            let may_vote = |own: &Member| own.voter || matches!(&*own.duty, "hold" | "none");
            reply
                .members
                .iter()
                .any(|member| member.id == reply.node_id && may_vote(member))
        })
        .max_by_key(|reply| {
            let leader = (reply.last_log_term, reply.last_log_leader);
            (
                leader,
                reply.last_log_index,
                voters(reply).contains(&reply.node_id),
                reply.local_blobs,
            )
        })
        .ok_or("no voter or spare is reachable; start one, or restore a backup")?;
    let all = voters(best);
    let answers = |node: &u64| replies.iter().any(|reply| reply.node_id == *node);
    let (answering, silent): (Vec<u64>, Vec<u64>) = all.iter().copied().partition(answers);
    let can_vote = |node: &&u64| {
        let mut replies = replies.iter();
        replies.any(|reply| reply.node_id == **node && !withholds_vote(reply))
    };
    let is_majority = |set: &[u64]| set.iter().filter(can_vote).count() > set.len() / 2;
    let has_quorum = match &best.voter_sets[..] {
        [] => is_majority(&all),
        sets => sets.iter().all(|set| is_majority(&set.nodes)),
    };
    if has_quorum {
        return Err(format!(
            "the quorum is not lost: voters {} are reachable; check the network between them",
            listed(&answering)
        ));
    }
    let blobs = best.totals.map_or(0, |totals| totals.blobs);
    let others = replies.iter().map(|reply| reply.node_id);
    let survivors: BTreeSet<u64> = others.filter(|node| *node != best.node_id).collect();
    let is_witness = |member: &Member| member.id == best.node_id && member.duty == "none";
    Ok(Plan {
        holds_blobs: !best.members.iter().any(is_witness),
        survivors: survivors.into_iter().collect(),
        blobs_on_no_survivor: None,
        grpc_address: best.grpc_address.clone(),
        node: best.node_id,
        last_log_index: best.last_log_index,
        blobs_elsewhere: blobs.saturating_sub(best.local_blobs),
        silent,
        without: all.into_iter().filter(|id| *id != best.node_id).collect(),
    })
}

/// Returns true if the node started from an old copy, and does not vote until the silent voters respond.
fn withholds_vote(reply: &StatusReply) -> bool {
    let mut obstacles = reply.obstacles.iter().flat_map(|obstacles| &obstacles.all);
    obstacles.any(|obstacle| obstacle.cause == proto::status::VOTE_WITHHELD)
}

fn listed(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    nodes.join(",")
}

#[cfg(test)]
mod tests {
    use proto::admin::{Totals, VoterSet};

    use super::*;

    /// Of five voters and a learner, node 6.
    fn reply(node_id: u64, last_log_term: u64, last_log_index: u64) -> StatusReply {
        let member = |id| Member {
            id,
            voter: id < 6,
            ..Member::default()
        };
        StatusReply {
            node_id,
            last_log_term,
            last_log_index,
            members: (1..=6).map(member).collect(),
            local_blobs: 7,
            totals: Some(Totals {
                blobs: 10,
                ..Totals::default()
            }),
            ..StatusReply::default()
        }
    }

    #[test]
    fn a_later_term_beats_a_longer_log_and_edges_do_not_go_on() {
        let wanted = Plan {
            node: 2,
            last_log_index: 50,
            blobs_elsewhere: 3,
            silent: vec![3, 4, 5],
            without: vec![1, 3, 4, 5],
            survivors: vec![1, 6],
            blobs_on_no_survivor: None,
            holds_blobs: true,
            grpc_address: String::new(),
        };
        let replies = [reply(1, 1, 90), reply(2, 2, 50), reply(6, 2, 60)];
        assert_eq!(plan(&replies), Ok(wanted));
        assert!(plan(&replies[2..]).unwrap_err().contains("no voter"));
        let successor = StatusReply {
            last_log_leader: 3,
            ..reply(2, 1, 50)
        };
        assert_eq!(plan(&[successor, reply(1, 1, 90)]).unwrap().node, 2);
    }

    #[test]
    fn a_spare_goes_on_without_all_voters() {
        let mut spare = reply(6, 2, 60);
        spare.members[5].duty = "hold".to_owned();
        let plan = plan(&[spare, reply(1, 2, 50)]).unwrap();
        assert_eq!((plan.node, plan.without), (6, vec![1, 2, 3, 4, 5]));
    }

    #[test]
    fn a_quorum_that_lives_is_not_left() {
        let majority = [1, 2, 4].map(|node| reply(node, 1, 9));
        assert!(
            plan(&majority)
                .unwrap_err()
                .contains("voters 1,2,4 are reachable")
        );
        // The operator reaches only one node, but that one reaches the others.
        let ready = StatusReply {
            has_quorum: Some(true),
            ..reply(1, 1, 9)
        };
        assert!(plan(&[ready]).unwrap_err().contains("node 1 is in contact"));
    }

    #[test]
    fn a_joint_configuration_needs_a_majority_of_each_set() {
        let plan_with = |sets: [&[u64]; 2], reachable: &[u64]| {
            let joint = |node: &u64| StatusReply {
                voter_sets: sets
                    .map(|set| VoterSet {
                        nodes: set.to_vec(),
                    })
                    .to_vec(),
                ..reply(*node, 1, 9)
            };
            plan(&reachable.iter().map(joint).collect::<Vec<_>>())
        };
        let sets: [&[u64]; 2] = [&[1, 2, 3], &[3, 4, 5]];
        assert_eq!(plan_with(sets, &[1, 2, 3]).unwrap().silent, [4, 5]);
        let sets: [&[u64]; 2] = [&[1, 2, 3], &[1, 2, 4]];
        assert!(plan_with(sets, &[1, 2]).unwrap_err().contains("not lost"));
    }
}
