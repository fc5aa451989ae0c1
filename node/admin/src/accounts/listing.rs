//! Lists accounts and permissions as encoded protobuf messages, for `clusterctl`. Callers see the same resources as in
//! the REST API.

use access::kinds::{Disabled, Grants, Memberships, Robots, TokenUses, Tokens, Users};
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::MetadataView;
use prost::Message as _;
use proto::admin::ListedResource;

use crate::accounts::tokens::{self, Manager};
use crate::airgap::TrustedKeys;
use crate::{Admin, PAGE, Principal, Result};

/// The size in bytes after which a page ends. It is well below gRPC's message size limit.
const PAGE_BYTES: usize = 1 << 20;

impl Admin {
    /// Returns one page of the resources of `kind`, starting after the name `after`. An empty page marks the end.
    #[crate::boxed]
    pub async fn list_stored(
        &self,
        principal: &Principal,
        kind: &str,
        after: Option<&str>,
    ) -> Result<Vec<ListedResource>> {
        Ok(match kind {
            Users::NAME => {
                let users = self.users(principal, after).await?.into_iter();
                page(users.map(|user| ListedResource {
                    body: user.encode_to_vec().into(),
                    name: user.name,
                    revision: 0,
                }))
            }
            Memberships::NAME => {
                encode::<Memberships>(self.list::<Memberships>(principal, after).await?)
            }
            TrustedKeys::NAME => {
                encode::<TrustedKeys>(self.list::<TrustedKeys>(principal, after).await?)
            }
            Grants::NAME => encode::<Grants>(self.grants(principal, after).await?),
            Robots::NAME => encode::<Robots>(
                self.robots(principal, after)
                    .await?
                    .into_iter()
                    .map(|(robot, _)| robot),
            ),
            Tokens::NAME => {
                self.of_accounts::<Tokens>(principal, after, |_, token| {
                    Ok(token.body.owner.clone())
                })
                .await?
            }
            Disabled::NAME => {
                self.of_accounts::<Disabled>(principal, after, |_, account| {
                    Ok(account.name.clone())
                })
                .await?
            }
            TokenUses::NAME => {
                let owner = |view: &dyn MetadataView, used: &Stored<_>| {
                    Ok(resource::get::<Tokens>(view, &used.name)?
                        .map(|token| token.body.owner)
                        .unwrap_or_default())
                };
                self.of_accounts::<TokenUses>(principal, after, owner)
                    .await?
            }
            other => return Err(Invalid(format!("unknown kind {other:?}")).into()),
        })
    }

    /// Returns one page of resources. A resource is included only if the principal may manage the tokens of the account
    /// that it belongs to. An auditor gets all resources.
    async fn of_accounts<K: Kind>(
        &self,
        principal: &Principal,
        after: Option<&str>,
        owner: fn(&dyn MetadataView, &Stored<K::Body>) -> Result<String>,
    ) -> Result<Vec<ListedResource>> {
        if principal.is_auditor() {
            return Ok(encode::<K>(self.list::<K>(principal, after).await?));
        }
        tokens::require_any(principal)?;
        self.read_unchecked(|view| {
            let manager = Manager::of(view, principal)?;
            let page = resource::select::<K, _>(view, after, PAGE, |stored| {
                let is_managed =
                    owner(view, &stored).and_then(|owner| manager.manages(view, &owner));
                is_managed
                    .map(|is_managed| is_managed.then_some(stored))
                    .transpose()
            })?;
            Ok(encode::<K>(page.into_iter().collect::<Result<Vec<_>>>()?))
        })
        .await
    }
}

fn encode<K: Kind>(resources: impl IntoIterator<Item = Stored<K::Body>>) -> Vec<ListedResource> {
    page(resources.into_iter().map(|stored| ListedResource {
        name: stored.name,
        revision: stored.revision.0,
        body: K::redact(stored.body).encode_to_vec().into(),
    }))
}

fn page(resources: impl Iterator<Item = ListedResource>) -> Vec<ListedResource> {
    let mut bytes = 0;
    let listed = resources.take_while(|one| {
        let has_room = bytes <= PAGE_BYTES;
        bytes += one.name.len() + one.body.len();
        has_room
    });
    listed.collect()
}
