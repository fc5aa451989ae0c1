//! Prints the result of removing a node: the blobs that lost a needed copy, and any other lost blobs in the cluster.

use input::counted;
use proto::admin::{RemoveMemberReply, Totals};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::output::Format;

pub(super) async fn print(
    endpoints: &Endpoints,
    format: Format,
    node: u64,
    is_forced: bool,
    reply: &RemoveMemberReply,
) {
    let ask_totals = async || totals_of_leader(endpoints).await;
    let totals = match is_forced {
        true => Some(client::insist_through_election(endpoints, ask_totals).await),
        // A removal without --force loses no blobs. Check for lost blobs anyway, because this command may have
        // completed a forced removal that was interrupted.
        false => ask_totals().await.ok().map(Ok),
    };
    let forced_totals = totals.as_ref().filter(|_| is_forced);
    match format {
        Format::Json => println!("{:#}", removed_as_json(node, reply, forced_totals)),
        Format::Table => {
            for blob in &reply.given_up {
                println!("{}  {} left", blob.digest, counted(blob.copies, "copy"));
            }
            let more = reply
                .given_up_blobs
                .saturating_sub(reply.given_up.len() as u64);
            if more > 0 {
                println!("and {more} more, listed in the leader's log");
            }
            println!("node {node} is removed; stop it, and never start it with this data again");
        }
    }
    if let Some(warning) = totals.and_then(|totals| unlisted_loss(reply, &totals)) {
        let repair = endpoints.command("repair status");
        eprintln!("clusterctl: {warning}; see `{repair}`");
    }
}

/// Fetches the blob totals from the leader, because a follower may not have applied the removal yet.
async fn totals_of_leader(endpoints: &Endpoints) -> Result<Totals, CommandError> {
    let status = client::status(&client::leader(endpoints).await?).await?;
    let missing =
        || CommandError::Unavailable("the leader's status contains no blob counts".to_owned());
    status.totals.ok_or_else(missing)
}

/// Returns a warning if more blobs are lost or unavailable than `reply` lists. The reply covers only this attempt, and
/// an earlier, interrupted attempt may have lost others.
fn unlisted_loss(
    reply: &RemoveMemberReply,
    totals: &Result<Totals, CommandError>,
) -> Option<String> {
    let totals = match totals {
        Ok(totals) => totals,
        Err(error) => return Some(format!("cannot check for other lost blobs: {error}")),
    };
    let listed = reply.given_up.iter().filter(|blob| blob.copies == 0);
    let all = totals.lost_blobs + totals.unavailable_blobs;
    let unlisted = all.saturating_sub(listed.count() as u64);
    (unlisted > 0).then(|| {
        let blobs = counted(unlisted, "unlisted blob");
        format!("the cluster has {blobs} without a live copy")
    })
}

fn removed_as_json(
    node: u64,
    reply: &RemoveMemberReply,
    totals: Option<&Result<Totals, CommandError>>,
) -> Value {
    let given_up = reply
        .given_up
        .iter()
        .map(|blob| json!({ "digest": blob.digest, "copies": blob.copies }));
    let mut removed = json!({
        "removed": node, "given_up_blobs": reply.given_up_blobs, "given_up": Value::from_iter(given_up),
    });
    if let Some(totals) = totals {
        let totals = totals.as_ref().ok();
        removed["lost_blobs"] = json!(totals.map(|totals| totals.lost_blobs));
        removed["unavailable_blobs"] = json!(totals.map(|totals| totals.unavailable_blobs));
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_removal_tells_of_the_loss_that_its_list_omits() {
        let blob = |copies| proto::admin::GivenUpBlob {
            digest: "sha256:0".to_owned(),
            copies,
        };
        let reply = RemoveMemberReply {
            given_up: vec![blob(0), blob(1)],
            ..RemoveMemberReply::default()
        };
        let totals = |lost_blobs, unavailable_blobs| {
            Ok(Totals {
                lost_blobs,
                unavailable_blobs,
                ..Totals::default()
            })
        };
        assert_eq!(unlisted_loss(&reply, &totals(1, 0)), None);
        assert_eq!(
            unlisted_loss(&reply, &totals(2, 1)).unwrap(),
            "the cluster has 2 unlisted blobs without a live copy"
        );
        let unknown = Err(CommandError::Unavailable("no leader".to_owned()));
        assert!(unlisted_loss(&reply, &unknown).is_some());
        let json = removed_as_json(4, &reply, Some(&unknown));
        assert_eq!(json.get("lost_blobs"), Some(&Value::Null));
    }
}
