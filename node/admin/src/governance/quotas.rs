//! Reports how much of each quota is used, and decides which quotas a principal may see.

use access::Role;
use metadata::policy::{self, QuotaUsages, Quotas, quota_id};
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::RepositoryName;
use proto::admin::QuotaUse;
use proto::resource::Quota;

use crate::{Admin, PAGE, Principal, Result};

type Read<T> = std::result::Result<T, ViewError>;

pub(crate) fn with_use(
    view: &dyn MetadataView,
    quotas: impl IntoIterator<Item = Stored<Quota>>,
) -> Read<Vec<QuotaUse>> {
    let measure = |quota: Stored<Quota>| {
        let usage = resource::get::<QuotaUsages>(view, &quota_id(&quota))?;
        Ok(QuotaUse {
            repositories: quota.name,
            used_bytes: usage.map_or(0, |usage| usage.body.used_bytes),
            limit_bytes: quota.body.limit_bytes,
        })
    };
    quotas.into_iter().map(measure).collect()
}

/// Returns all quotas of the cluster.
pub fn all(view: &dyn MetadataView) -> Read<Vec<QuotaUse>> {
    with_use(view, resource::list::<Quotas>(view, "", None, usize::MAX)?)
}

/// Returns the quota that has exactly this pattern.
pub(crate) fn of_pattern(view: &dyn MetadataView, pattern: &str) -> Read<Option<QuotaUse>> {
    Ok(with_use(view, resource::get::<Quotas>(view, pattern)?)?.pop())
}

/// Returns the quotas that apply to a repository, if the principal may push to it.
pub(crate) fn of_repository(
    view: &dyn MetadataView,
    principal: &Principal,
    name: &RepositoryName,
) -> Read<Vec<QuotaUse>> {
    if principal.require(name, Role::Create).is_err() {
        return Ok(Vec::new());
    }
    with_use(view, policy::matching::<Quotas>(view, name)?)
}

/// Returns true if at least 90% of the quota is used.
pub fn is_nearly_full(quota: &QuotaUse) -> bool {
    policy::is_nearly_full(quota.used_bytes, quota.limit_bytes)
}

impl Admin {
    /// Returns the quotas that cover a repository to which the principal may push. The list is empty for an
    /// administrator, because it would otherwise contain every quota.
    pub fn own_quotas(&self, principal: &Principal) -> Result<Vec<QuotaUse>> {
        let rules = principal
            .session()
            .into_iter()
            .flat_map(access::Session::rules);
        let pushing = Vec::from_iter(rules.filter(|rule| rule.role >= Role::Create));
        if pushing.is_empty() || principal.authorize().is_ok() {
            return Ok(Vec::new());
        }
        self.look(|view| {
            let own = resource::select::<Quotas, _>(view, None, PAGE, |quota| {
                let applies = pushing
                    .iter()
                    .any(|rule| rule.repositories.overlaps(&quota.name));
                applies.then_some(quota)
            })?;
            Ok(with_use(view, own)?)
        })
    }

    /// Returns the nearly full quotas that concern the principal.
    pub fn quota_warnings(&self, principal: &Principal) -> Result<Vec<QuotaUse>> {
        let mut quotas = if principal.authorize().is_ok() {
            self.look(|view| Ok(all(view)?))?
        } else {
            self.own_quotas(principal)?
        };
        quotas.retain(is_nearly_full);
        Ok(quotas)
    }
}
