//! The kinds that owners only read, or do not see at all.

use access::kinds::{Disabled, Locks, Memberships, PasswordPolicy, SsoIdentities, Tokens, Users};
use metadata::policy::Quotas;
use mirror::{cache, sync};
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
