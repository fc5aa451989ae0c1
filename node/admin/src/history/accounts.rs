//! The records that name an account: who last pulled an image, and when each user last logged in.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use access::kinds::{LastLogins, Users};
use metadata::age::Now;
use metadata::command::ChangeResources;
use metadata::feature_level::{self, FIGURES_LEVEL};
use metadata::figures::{day_of, is_expired};
use metadata::policy::image_name;
use metadata::pullers::{LastPullers, PULLERS_MAX};
use metadata::resource::{self, Kind, Stored};
use metadata::view::MetadataView;
use metadata::{pulls, query};
use oci::{Digest, RepositoryName};
use proto::admin::{ListedUser, Puller};
use proto::resource::{AccountTime, LastLogin, Pullers};

use super::BATCH;
use super::progress::Progress;
use crate::{Admin, AdminError, PAGE, Principal, Result};

const LOCAL: &str = "local";

/// Decides which records may no longer be kept or shown.
#[derive(Clone)]
struct Forgetting {
    now: Now,
    /// The time of each account's last removal.
    removed: BTreeMap<String, u64>,
}

impl Forgetting {
    fn new(view: &dyn MetadataView, now_ms: u64, removed: Vec<AccountTime>) -> Result<Forgetting> {
        let mut removed = Vec::from_iter(removed.into_iter().map(|one| (one.account, one.unix_ms)));
        removed.sort();
        Ok(Forgetting {
            now: Now::read(view, now_ms)?,
            removed: removed.into_iter().collect(),
        })
    }

    fn read(view: &dyn MetadataView, now_ms: u64) -> Result<Forgetting> {
        Forgetting::new(view, now_ms, Progress::removals(view)?)
    }

    fn keeps(&self, account: &str, unix_ms: u64, log_time_ms: u64) -> bool {
        !is_expired(self.now, unix_ms, log_time_ms)
            && self
                .removed
                .get(account)
                .is_none_or(|removed_ms| *removed_ms < unix_ms)
    }

    /// Returns the pullers that are kept, or `None` if there are none.
    fn of_pullers(&self, mut pullers: Pullers) -> Option<Pullers> {
        (pullers.accounts).retain(|one| self.keeps(&one.account, one.unix_ms, one.log_time_ms));
        (!pullers.accounts.is_empty()).then_some(pullers)
    }

    fn of_login(&self, user: &str, login: LastLogin) -> Option<LastLogin> {
        self.keeps(&format!("user:{user}"), login.unix_ms, login.log_time_ms)
            .then_some(login)
    }
}

/// Returns the accounts that last pulled an image or one of its platforms, newest first.
pub(crate) fn pullers(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
    now_ms: u64,
) -> Result<Vec<Puller>> {
    let (forgetting, mut all) = (Forgetting::read(view, now_ms)?, Vec::new());
    for part in pulls::parts(view, name, digest)? {
        let stored = resource::get::<LastPullers>(view, &image_name(name, &part))?;
        let kept = stored.and_then(|one| forgetting.of_pullers(one.body));
        all.extend(kept.unwrap_or_default().accounts);
    }
    all.sort_by_key(|one| Reverse(one.unix_ms));
    let mut seen = HashSet::new();
    all.retain(|one| seen.insert(one.account.clone()));
    let shown = |one: AccountTime| Puller {
        account: one.account,
        unix_ms: one.unix_ms,
    };
    Ok(all.into_iter().take(PULLERS_MAX).map(shown).collect())
}

/// Returns up to `limit` users after the name `after` who have logged in through a source other than a local account.
pub(crate) fn external_users(
    view: &dyn MetadataView,
    after: Option<&str>,
    limit: usize,
    now_ms: u64,
) -> Result<Vec<ListedUser>> {
    let forgetting = Forgetting::read(view, now_ms)?;
    Ok(resource::select::<LastLogins, _>(
        view,
        after,
        limit,
        |stored| {
            let login = forgetting
                .of_login(&stored.name, stored.body)
                .filter(|login| login.source != LOCAL)?;
            Some(ListedUser {
                name: stored.name,
                source: login.source,
                last_login_unix_ms: Some(login.unix_ms),
                source_groups: login.groups,
            })
        },
    )?)
}

impl Admin {
    /// Returns one page of the local users and of those who have logged in through another source, by name.
    #[crate::boxed]
    pub async fn users(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<ListedUser>> {
        principal.authorize_reading()?;
        self.read_unchecked(|view| {
            let external = external_users(view, after, PAGE, self.now_ms())?.into_iter();
            let mut all = BTreeMap::from_iter(external.map(|user| (user.name.clone(), user)));
            for user in resource::list::<Users>(view, "", after, PAGE)? {
                let login = resource::get::<LastLogins>(view, &user.name)?;
                // An earlier account of the same name may have left the record.
                let login = login.filter(|login| login.revision > user.created);
                let listed = ListedUser {
                    name: user.name.clone(),
                    source: LOCAL.to_owned(),
                    last_login_unix_ms: login.map(|login| login.body.unix_ms),
                    source_groups: Vec::new(),
                };
                all.insert(user.name, listed);
            }
            Ok(all.into_values().take(PAGE).collect())
        })
        .await
    }

    /// Writes the logins that this node has seen, at most one a day for each user.
    pub(crate) async fn record_pending_logins(&self) -> Result<()> {
        let logins = BTreeMap::from_iter(self.access.pending_logins().into_iter().take(BATCH));
        if logins.is_empty() {
            return Ok(());
        }
        let change = self.look(|view| {
            let (mut change, log_time_ms) = (ChangeResources::default(), query::time(view)?.0.0);
            let has_level = feature_level::is_active(view, FIGURES_LEVEL)?;
            for (user, login) in logins.iter().filter(|_| has_level) {
                let known = resource::get::<LastLogins>(view, user)?;
                if known.is_none_or(|known| day_of(known.body.unix_ms) != day_of(login.unix_ms)) {
                    let login = LastLogin {
                        log_time_ms,
                        ..login.clone()
                    };
                    change
                        .puts
                        .push(resource::put_command::<LastLogins>(user, login, None)?);
                }
            }
            Ok(change)
        })?;
        self.write_records(change).await?;
        self.access.settle_logins(logins.keys());
        Ok(())
    }

    /// Deletes the records of the `removed` accounts, and all that have expired.
    pub(super) async fn forget_accounts(&self, removed: Vec<AccountTime>) -> Result<()> {
        let forgetting = self.look(|view| Forgetting::new(view, self.now_ms(), removed))?;
        let logins = forgetting.clone();
        self.sweep::<LastLogins>(move |_, one| Ok(logins.of_login(&one.name, one.body.clone())))
            .await?;
        self.sweep::<LastPullers>(move |_, one| Ok(forgetting.of_pullers(one.body.clone())))
            .await
    }

    /// Replaces each record of a kind with the result of `kept`, and deletes the record if that result is `None`.
    pub(crate) async fn sweep<K: Kind<Body: PartialEq>>(
        &self,
        kept: impl Fn(&dyn MetadataView, &Stored<K::Body>) -> Result<Option<K::Body>>
        + Clone
        + Send
        + 'static,
    ) -> Result<()> {
        let mut cursor = Some(String::new());
        while let Some(after) = cursor.clone() {
            let kept = kept.clone();
            let plan = move |view: &dyn MetadataView| {
                let (mut change, page) = (
                    ChangeResources::default(),
                    resource::list::<K>(view, "", Some(&after), BATCH)?,
                );
                for one in &page {
                    match kept(view, one)? {
                        None => change
                            .deletes
                            .push(resource::delete_command::<K>(&one.name, Some(one.revision))),
                        Some(body) if body == one.body => {}
                        Some(body) => change.puts.push(resource::put_command::<K>(
                            &one.name,
                            body,
                            Some(one.revision),
                        )?),
                    }
                }
                Ok((change, page.get(BATCH - 1).map(|last| last.name.clone())))
            };
            let (change, next) = self.scan(plan).await?;
            match self.write_records(change).await {
                // A node has changed one of the records, so the page is read again.
                Err(AdminError::Conflict) => self.read_unchecked(|_| Ok(())).await?,
                written => cursor = written.map(|_| next)?,
            }
        }
        Ok(())
    }
}
