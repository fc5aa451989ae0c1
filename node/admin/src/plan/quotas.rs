//! Predicts whether a quota will block pushes, by simulating the commands that count its usage.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use metadata::apply::{full_quota, try_on};
use metadata::changes::Overlay;
use metadata::command::{Command, PutResource};
use metadata::policy::{QuotaUsages, Quotas, quota_id};
use metadata::query::browse;
use metadata::resource;
use metadata::response::Rejection;
use metadata::view::MetadataView;
use oci::RepositoryName;

use super::Planner;
use crate::Result;

/// The maximum number of `CountQuota` commands that a plan simulates. Each command counts 500 links from repositories
/// to blobs. Together the commands use about 60 MiB of memory.
const STEPS_MAX: usize = 400;

/// Adds a warning if the quota in `put` would already be full, or may be full but covers too many blobs to count.
/// `names` are the repositories that the quota covers.
pub(super) fn note_quota(
    [view, after]: [&dyn MetadataView; 2],
    put: &PutResource,
    names: &[RepositoryName],
    is_preview: bool,
    planner: &mut Planner,
) -> Result<()> {
    let rule = &put.name;
    let Some(quota) = resource::get::<Quotas>(after, rule)?.filter(|_| !names.is_empty()) else {
        return Ok(());
    };
    let usages = browse::usage(view, names)?.into_iter().flatten();
    let most_bytes: u64 = usages.map(|usage| usage.total_bytes).sum();
    if is_preview {
        let size = ByteSize(most_bytes).display().iec();
        planner.note([format!(
            "the repositories that match {rule} currently hold at most {size}"
        )]);
    }
    if most_bytes < quota.body.limit_bytes {
        return Ok(());
    }
    let text = match is_full(view, put)? {
        Some(true) => "is below what is stored, so pushes of new layers are refused",
        Some(false) => return Ok(()),
        None => "may be below what is stored, which is too much to count in a plan",
    };
    planner.hint([format!("the quota rule {rule} {text}")]);
    Ok(())
}

/// Adds a warning for each quota that covers one of the repositories in `names` and becomes full because of the change.
pub(crate) fn note_filled_quotas(
    [view, after]: [&dyn MetadataView; 2],
    names: BTreeSet<&RepositoryName>,
    planner: &mut Planner,
) -> Result<()> {
    for name in names {
        if let Some(Rejection::QuotaExceeded { rule, .. }) = full_quota(after, name)?
            && full_quota(view, name)?.is_none()
        {
            planner.hint([format!(
                "the quota rule {rule} becomes full, so pushes of new layers are refused"
            )]);
        }
    }
    Ok(())
}

fn is_full(view: &dyn MetadataView, put: &PutResource) -> Result<Option<bool>> {
    let mut state = Overlay::new(view);
    try_on(&mut state, Command::PutResource(put.clone()))?;
    let Some(quota) = resource::get::<Quotas>(&state, &put.name)? else {
        return Ok(None);
    };
    let id = quota_id(&quota);
    for _ in 0..STEPS_MAX {
        let usage = resource::get::<QuotaUsages>(&state, &id)?;
        let usage = usage.map(|stored| stored.body).unwrap_or_default();
        if usage.used_bytes >= quota.body.limit_bytes.max(1) {
            return Ok(Some(true));
        } else if usage.is_counted {
            return Ok(Some(false));
        }
        try_on(&mut state, Command::CountQuota(id.clone()))?;
    }
    Ok(None)
}
