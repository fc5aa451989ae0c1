//! The permissions of owners for the resource kinds other than grants, robots, webhooks and policy rules.

use access::kinds::{Disabled, Locks, Memberships, PasswordPolicy, SsoIdentities, Tokens, Users};
use metadata::imageset::ImageSets;
use metadata::policy::Quotas;
use metadata::view::MetadataView;
use mirror::{cache, sync};
use proto::resource::ImageSet;
use webhook::AllowedHosts;

use super::{Authority, Delegated};

impl Delegated for Quotas {
    const IS_LISTED: bool = true;

    fn concerns(authority: &Authority, name: &str, _: &Self::Body) -> bool {
        authority.overlaps(name)
    }
}

impl Delegated for AllowedHosts {
    const IS_LISTED: bool = true;

    fn concerns(_: &Authority, _: &str, _: &Self::Body) -> bool {
        true
    }
}

impl Delegated for Disabled {}
impl Delegated for Locks {}
impl Delegated for Memberships {}
impl Delegated for PasswordPolicy {}
impl Delegated for SsoIdentities {}
impl Delegated for Tokens {}
impl Delegated for Users {}
impl Delegated for cache::Upstreams {}
impl Delegated for sync::Rules {}

impl Delegated for ImageSets {
    const OWNER_MAX: usize = 20;

    fn scope<'a>(_: &'a str, set: &'a ImageSet) -> Option<&'a str> {
        Some(&set.team)
    }

    fn is_imported(set: &ImageSet) -> bool {
        !set.signer.is_empty()
    }

    fn adopt(
        _: &dyn MetadataView,
        authority: &Authority,
        name: &str,
        set: &mut ImageSet,
    ) -> crate::Result<()> {
        set.team = authority.team_named(name, &set.team)?;
        Ok(())
    }
}
