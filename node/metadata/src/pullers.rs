//! The accounts that last pulled each manifest.

use std::cmp::Reverse;

use proto::resource::{AccountTime, Pullers};

use crate::feature_level::FIGURES_LEVEL;
use crate::figures::day_of;

/// The maximum number of accounts that are kept for one manifest.
pub const PULLERS_MAX: usize = 10;

crate::plain_kind! {
    /// The last pullers of each manifest, keyed by [`image_name`](crate::policy::image_name). Garbage collection
    /// removes the record together with its manifest.
    pub LastPullers(Pullers) = "pullers",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = FIGURES_LEVEL;
}

/// Adds a pull to the list, and returns true if the list has changed.
///
/// An account's entry changes at most once a day. A new account therefore never displaces one that has pulled on the
/// same day, because two such accounts would displace each other with every pull.
pub fn note(pullers: &mut Pullers, pull: AccountTime) -> bool {
    let (all, day) = (&mut pullers.accounts, day_of(pull.unix_ms));
    let own = all.iter().position(|one| one.account == pull.account);
    let oldest = all.iter().rposition(|one| day_of(one.unix_ms) != day);
    match own.or(oldest.filter(|_| all.len() >= PULLERS_MAX)) {
        Some(at) if day_of(all[at].unix_ms) != day => all[at] = pull,
        None if all.len() < PULLERS_MAX => all.push(pull),
        _ => return false,
    }
    all.sort_by_key(|one| Reverse(one.unix_ms));
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::DAY_MS;

    #[test]
    fn a_crowd_changes_the_list_at_most_once_a_day_for_each_account() {
        let mut pullers = Pullers::default();
        for day in [1, 2] {
            let changes = (0..100).filter(|number| {
                let pull = AccountTime {
                    account: format!("robot:{}", (number + 5 * day) % 25),
                    unix_ms: day * DAY_MS + number,
                    log_time_ms: 0,
                };
                note(&mut pullers, pull)
            });
            assert_eq!(changes.count(), PULLERS_MAX);
            assert!(
                pullers
                    .accounts
                    .iter()
                    .all(|one| day_of(one.unix_ms) == day)
            );
        }
        assert_eq!(pullers.accounts.len(), PULLERS_MAX);
        assert_eq!(pullers.accounts[0].account, "robot:19");
    }
}
