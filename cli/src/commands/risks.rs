//! Prints warnings if a membership change has reduced the cluster's fault tolerance.

use proto::admin::{Member, StatusReply};

use crate::client::{self, CommandError, Endpoints};
use crate::output::printable;

/// Promotes or demotes a node by running `change`, and then warns if the cluster tolerates fewer failures than before.
pub(super) async fn around_vote_change(
    endpoints: &Endpoints,
    change: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let before = client::status(endpoints).await.unwrap_or_default();
    Box::pin(change).await?;
    warn_of_new_risks(endpoints, &before).await;
    Ok(())
}

/// Drains or removes a node by running `change`, and then warns if the cluster tolerates fewer failures than before. If
/// a region or a zone is lost, first prints why the change will have to wait.
pub(super) async fn around_removal(
    endpoints: &Endpoints,
    change: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let before = client::status(endpoints).await.unwrap_or_default();
    note_lost_domains(&before);
    Box::pin(change).await?;
    warn_of_new_risks(endpoints, &before).await;
    Ok(())
}

fn note_lost_domains(status: &StatusReply) {
    let regions = status
        .survival
        .iter()
        .flat_map(|regions| &regions.lost_regions);
    let zones = status
        .zone_survival
        .iter()
        .flat_map(|zones| &zones.lost_zones);
    let lost = regions
        .map(|name| ("region", name))
        .chain(zones.map(|name| ("zone", name)));
    for (kind, name) in lost {
        eprintln!(
            "clusterctl: {kind} {} is lost; drains and removals wait until its storage nodes are \
             reachable again, are marked down, or are all draining",
            printable(name)
        );
    }
}

async fn warn_of_new_risks(endpoints: &Endpoints, before: &StatusReply) {
    let now = client::status(endpoints).await.unwrap_or_default();
    let known = risks(before);
    for risk in risks(&now).iter().filter(|risk| !known.contains(risk)) {
        eprintln!("clusterctl: warning: {}", printable(risk));
    }
    let has_bucket = async || {
        super::bucket::status(endpoints)
            .await
            .is_ok_and(|bucket| bucket.is_in_use)
    };
    if needs_every_holder(&now) && !needs_every_holder(before) && !has_bucket().await {
        eprintln!(
            "clusterctl: warning: a push now needs all {} nodes that store blobs, so pushes stop if one fails",
            now.write_copies
        );
    }
}

/// Returns the messages about the losses of a node, a zone or a region that the cluster would not survive, without
/// duplicates.
fn risks(status: &StatusReply) -> Vec<String> {
    let mut risks = status.survival.clone().unwrap_or_default().risks;
    let mut zones = status
        .zone_survival
        .clone()
        .unwrap_or_default()
        .unexpected_risks;
    zones.retain(|risk| !risks.contains(risk));
    risks.append(&mut zones);
    risks
}

/// Returns true if a push needs every node that stores blobs, so that pushes stop if any of those nodes fails. A
/// witness helps to keep the quorum, but stores no blobs and so does not count.
fn needs_every_holder(status: &StatusReply) -> bool {
    let holders = status.members.iter().filter(|member| is_holder(member));
    status.write_copies > 1 && holders.count() == status.write_copies as usize
}

/// Returns true if the member accepts new copies of blobs.
pub(super) fn is_holder(member: &Member) -> bool {
    member.duty == "hold" && member.state == "up"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_a_risk_if_a_push_needs_every_holder() {
        for (members, write_copies, expected) in [
            ("hold/up hold/up none/up hold/draining", 2, true),
            ("hold/up hold/up hold/up hold/draining", 2, false),
            ("hold/up cache/up", 1, false),
        ] {
            let member = |word: &str| {
                let (duty, state) = word.split_once('/').unwrap();
                Member {
                    duty: duty.to_owned(),
                    state: state.to_owned(),
                    ..Default::default()
                }
            };
            let status = StatusReply {
                members: members.split(' ').map(member).collect(),
                write_copies,
                ..StatusReply::default()
            };
            assert_eq!(needs_every_holder(&status), expected, "{members}");
        }
    }
}
