//! An even number of voters costs more than it gives.

use proto::admin::Member;

use crate::client::Endpoints;

/// What to do about it. One voter more does not let a cluster survive one loss more, and is one more that can be lost.
pub(crate) fn advice(endpoints: &Endpoints, voters: &[u64], members: &[Member]) -> Option<String> {
    let surplus = surplus_voter(voters, members)?;
    match voters.len() {
        2 => Some("2 voters do not survive the loss of one voter: add one more voter".to_owned()),
        count if count.is_multiple_of(2) => Some(format!(
            "{count} voters survive the loss of {}, which is no better than {} voters: add one \
             more, or make one a learner with `{}`",
            (count - 1) / 2,
            count - 1,
            endpoints.command(&format!("member demote {surplus}"))
        )),
        _ => None,
    }
}

/// Tells whoever changed the voters, beside the answer.
pub(crate) fn advise(endpoints: &Endpoints, voters: &[u64], members: &[Member]) {
    if let Some(advice) = advice(endpoints, voters, members) {
        eprintln!("clusterctl: {advice}");
    }
}

/// Returns the voter whose demotion leaves the votes most evenly spread over regions, and then over zones.
fn surplus_voter(voters: &[u64], members: &[Member]) -> Option<u64> {
    let known = Vec::from_iter(members.iter().filter(|member| voters.contains(&member.id)));
    let votes_around = |id: u64| {
        let voter = known.iter().find(|voter| voter.id == id)?;
        let region = known.iter().filter(|other| other.region == voter.region);
        // A node without a zone is a zone of its own.
        let zone = region
            .clone()
            .filter(|other| other.id == id || (!voter.zone.is_empty() && other.zone == voter.zone));
        Some((region.count(), zone.count()))
    };
    voters
        .iter()
        .copied()
        .max_by_key(|id| (votes_around(*id), *id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_demotes_a_voter_where_the_votes_are_crowded() {
        for (places, expected) in [
            ("", 5),
            ("/ / / / /", 5),
            ("/a /a /a /b /c", 2),
            ("/a /a /b / /", 2),
            ("eu/a eu/b eu/c us/a asia/a", 2),
            ("eu/a us/a us/a us/a us/b", 4),
        ] {
            let member = |(id, place): (u64, &str)| {
                let (region, zone) = place.split_once('/').unwrap();
                Member {
                    id,
                    region: region.to_owned(),
                    zone: zone.to_owned(),
                    ..Member::default()
                }
            };
            let members = Vec::from_iter((1..).zip(places.split_whitespace()).map(member));
            assert_eq!(
                surplus_voter(&[1, 2, 4, 5], &members),
                Some(expected),
                "{places}"
            );
        }
    }
}
