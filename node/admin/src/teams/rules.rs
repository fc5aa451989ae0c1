//! Policy rules created by owners. They apply in addition to the administrators' rules, which owners can see but not
//! change.

use ::policy::block::Blocks;
use ::policy::retention::{Retentions, UNTAGGED};
use ::policy::scan::Scans;
use ::policy::signature::Signatures;
use metadata::policy::{Immutables, find_overlapping, patterns};
use metadata::resource::{self, Invalid};
use metadata::view::{MetadataView, ViewError};
use oci::globs_overlap;
use proto::resource::ScanRule;

use super::{Authority, Delegated};
use crate::Result;

/// The shortest rescan interval that an owner may set. It is limited because all teams share the scanner.
const SCAN_INTERVAL_MIN_MS: u64 = 3_600_000;

macro_rules! delegated_rule {
    ($kind:ty $(, $check:ident)?) => {
        impl Delegated for $kind {
            const OWNER_MAX: usize = 100;

            fn scope<'a>(name: &'a str, rule: &'a Self::Body) -> Option<&'a str> {
                rule.by_owner.then(|| patterns(name).0)
            }

            fn concerns(authority: &Authority, name: &str, _: &Self::Body) -> bool {
                authority.overlaps(patterns(name).0)
            }

            fn is_by_owner(rule: &Self::Body) -> bool {
                rule.by_owner
            }

            fn adopt(_: &dyn MetadataView, _: &Authority, _: &str, rule: &mut Self::Body) -> Result<()> {
                $($check(rule)?;)?
                rule.by_owner = true;
                Ok(())
            }
        }
    };
}
delegated_rule!(Blocks);
delegated_rule!(Immutables);
delegated_rule!(Retentions);
delegated_rule!(Scans, check_interval);
delegated_rule!(Signatures);

fn check_interval(rule: &ScanRule) -> Result<()> {
    if (1..SCAN_INTERVAL_MIN_MS).contains(&rule.interval_ms) {
        return Err(Invalid(
            "every: the interval is too short, because a team's rule scans at most once an hour; \
             use 1h or more"
                .to_owned(),
        )
        .into());
    }
    Ok(())
}

/// Returns true if the robot is exempt from a scan or signature rule that the owner cannot change.
pub(super) fn is_exempt_elsewhere(
    view: &dyn MetadataView,
    authority: &Authority,
    robot: &str,
) -> Result<bool> {
    let subject = format!("robot:{robot}");
    let holds = |exempt: &[String], by_owner, pattern: &str| {
        exempt.contains(&subject) && super::reserves(by_owner, pattern, robot)
    };
    let scans = resource::select::<Scans, _>(view, None, 1, |rule| {
        (holds(&rule.body.exempt, rule.body.by_owner, &rule.name)
            && !authority.manages::<Scans>(&rule))
        .then_some(())
    })?;
    let signatures = resource::select::<Signatures, _>(view, None, 1, |rule| {
        (holds(&rule.body.exempt, rule.body.by_owner, &rule.name)
            && !authority.manages::<Signatures>(&rule))
        .then_some(())
    })?;
    Ok(!scans.is_empty() || !signatures.is_empty())
}

/// Returns the first rule of kind `K` (retention or immutability) that can match the same tags as the rule `name`.
/// Searches owners' rules if `by_owner` is true, and administrators' rules otherwise.
pub(crate) fn overlapping<K: Delegated>(
    view: &dyn MetadataView,
    name: &str,
    by_owner: bool,
) -> std::result::Result<Option<String>, ViewError> {
    let (repositories, tags) = patterns(name);
    let found = find_overlapping::<K>(view, repositories, |rule| {
        let other = patterns(&rule.name).1;
        K::is_by_owner(&rule.body) == by_owner
            && globs_overlap(tags, other)
            && (tags == UNTAGGED) == (other == UNTAGGED)
    })?;
    Ok(found.map(|rule| rule.name))
}
