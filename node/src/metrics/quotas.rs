//! The metrics of quotas.

use std::cmp::Reverse;

use admin::governance::quotas;
use consensus::RaftNode;
use metadata::log;
use proto::admin::QuotaUse;

use super::page::Page;

/// The maximum number of quotas that get their own time series.
const QUOTAS_MAX: usize = 1000;

pub(super) fn add(page: &mut Page, raft: &RaftNode) -> Result<(), String> {
    let mut quotas = log::read(raft, quotas::all).map_err(|error| error.to_string())?;
    page.gauge(
        "argosy_quotas_nearly_full",
        "Quotas of which at least 90% is used.",
        quotas
            .iter()
            .filter(|one| quotas::is_nearly_full(one))
            .count(),
    );
    // Keep the fullest quotas if there are too many.
    quotas.sort_by_key(|one| {
        Reverse((u128::from(one.used_bytes) * 1000).checked_div(one.limit_bytes.into()))
    });
    quotas.truncate(QUOTAS_MAX);
    let mut gauges = |name, help, value: fn(&QuotaUse) -> u64| {
        let series = quotas
            .iter()
            .map(|one| ([one.repositories.clone()], value(one)));
        page.gauges(name, help, ["repositories"], series);
    };
    gauges(
        "argosy_quota_used_bytes",
        "Bytes in use that count towards a quota.",
        |one| one.used_bytes,
    );
    gauges("argosy_quota_limit_bytes", "The limit of a quota.", |one| {
        one.limit_bytes
    });
    Ok(())
}
