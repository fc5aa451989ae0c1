//! Checks whether an import would exceed a quota, before any blob is uploaded.

use std::collections::{BTreeMap, BTreeSet};

use metadata::command::PutManifest;
use metadata::policy::{self, QuotaUsages, Quotas};
use metadata::resource;
use metadata::response::Rejection;
use metadata::view::MetadataView;
use oci::Digest;

use crate::Result;

/// For each quota, the blobs that the import would add and their total size in bytes.
#[derive(Default)]
pub(super) struct Demand(BTreeMap<String, (BTreeSet<Digest>, u64)>);

impl Demand {
    pub(super) fn add(&mut self, view: &dyn MetadataView, put: &PutManifest) -> Result<()> {
        for quota in policy::matching::<Quotas>(view, &put.repository)? {
            let (id, (blobs, bytes)) = (
                policy::quota_id(&quota),
                self.0.entry(quota.name).or_default(),
            );
            for blob in &put.facts.blobs {
                if !policy::is_counted(view, &id, &blob.digest)? && blobs.insert(blob.digest) {
                    *bytes = bytes.saturating_add(blob.size_bytes);
                }
            }
        }
        Ok(())
    }

    pub(super) fn check(self, view: &dyn MetadataView) -> Result<()> {
        for (rule, (_, needed_bytes)) in self.0 {
            let Some(quota) = resource::get::<Quotas>(view, &rule)? else {
                continue;
            };
            let usage = resource::get::<QuotaUsages>(view, &policy::quota_id(&quota))?;
            let (used_bytes, limit_bytes) = (
                usage.map_or(0, |usage| usage.body.used_bytes),
                quota.body.limit_bytes,
            );
            if needed_bytes > limit_bytes.saturating_sub(used_bytes) {
                return Err(Rejection::QuotaExceeded {
                    rule,
                    used_bytes,
                    limit_bytes,
                    needed_bytes,
                }
                .into());
            }
        }
        Ok(())
    }
}
