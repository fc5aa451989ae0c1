//! An even number of voters costs more than it gives.

use crate::client::Endpoints;

/// What to do about it. One voter more does not let a cluster survive one loss more, and is one more that can be lost.
pub(crate) fn advice(endpoints: &Endpoints, voters: &[u64]) -> Option<String> {
    let last = voters.iter().max()?;
    match voters.len() {
        2 => Some("2 voters do not survive the loss of one: add one more voter".to_owned()),
        count if count.is_multiple_of(2) => Some(format!(
            "{count} voters survive the loss of {}, which is no better than {} voters: add one \
             more, or make one a learner with `{}`",
            (count - 1) / 2,
            count - 1,
            endpoints.command(&format!("member demote {last}"))
        )),
        _ => None,
    }
}

/// Tells whoever changed the voters, beside the answer.
pub(crate) fn advise(endpoints: &Endpoints, voters: &[u64]) {
    if let Some(advice) = advice(endpoints, voters) {
        eprintln!("clusterctl: {advice}");
    }
}
