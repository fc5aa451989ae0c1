//! Adding, running and listing sync rules.

use access::Name;
use access::vault::Vault;
use metadata::command::{ChangeResources, Command};
use metadata::resource::{self, ABSENT};
use metadata::view::MetadataView;
use mirror::normalize_endpoint;
use mirror::sync::{self, Agreements, Progress, Rules};
use proto::admin::{AddSyncRequest, SyncStatus};
use proto::resource::{RemoteSecret, SyncProgress};

use super::{Remotes, authorize_connection, fresh_progress, put};
use crate::change::Proposal;
use crate::{AdminError, Change, Principal, Result};

const DELETES_PER_ENTRY: usize = 1000;

impl Remotes {
    /// Adds a sync rule. Unless it is manual, its first run starts at once.
    #[crate::boxed]
    pub async fn add_sync(&self, principal: &Principal, request: AddSyncRequest) -> Result<Change> {
        authorize_connection(principal, &request.proxy)?;
        let (name, mut rule) = (
            Name::account(&request.name)?,
            request.rule.unwrap_or_default(),
        );
        let name = name.as_str();
        let mut login = RemoteSecret {
            password: request.password,
            proxy: request.proxy,
            ..RemoteSecret::default()
        };
        normalize_endpoint(rule.endpoint.get_or_insert_default())?;
        if request.replace {
            self.keep_sync_rule(name, &mut rule, &mut login).await?;
        }
        let endpoint = rule.endpoint.get_or_insert_default();
        login.url.clone_from(&endpoint.url);
        let secret = self.secret(&sync::secret_name(name), endpoint, &login)?;
        if let Some(source) = rule
            .endpoint
            .as_ref()
            .filter(|_| sync::follows_source(&rule))
        {
            self.cache.connector().check_feed(source, &login).await?;
        }
        for prefix in [&mut rule.strip_prefix, &mut rule.add_prefix] {
            *prefix = prefix.trim_matches('/').to_owned();
        }
        let put = |view: &dyn MetadataView| put::<Rules>(view, name, rule, request.replace);
        self.admin
            .change(principal, |view| self.proposal(view, put(view)?, secret))
            .await
    }

    /// Removes a sync rule. The images that it copied are kept.
    #[crate::boxed]
    pub async fn remove_sync(&self, principal: &Principal, name: &str) -> Result<Change> {
        let name = Name::account(name)?;
        let name = name.as_str();
        self.admin
            .change(principal, |view| {
                resource::get::<Rules>(view, name)?
                    .ok_or_else(|| AdminError::NotFound(format!("the sync rule {name}")))?;
                let mut commands = vec![
                    resource::delete::<Progress>(name, None),
                    Vault::delete_command(&sync::secret_name(name)),
                ];
                let agreements =
                    resource::list::<Agreements>(view, &format!("{name} "), None, usize::MAX)?;
                commands.extend(agreements.chunks(DELETES_PER_ENTRY).map(|batch| {
                    let deletes = batch
                        .iter()
                        .map(|one| resource::delete_command::<Agreements>(&one.name, None));
                    Command::ChangeResources(ChangeResources {
                        puts: Vec::new(),
                        deletes: deletes.collect(),
                    })
                }));
                Ok(Proposal {
                    last: Some(resource::delete::<Rules>(name, None)),
                    ..commands.into()
                })
            })
            .await
    }

    /// Requests a new run of the sync rule and returns the run's number. A run that is already in progress does not
    /// satisfy the request.
    #[crate::boxed]
    pub async fn run_sync(&self, principal: &Principal, name: &str) -> Result<u64> {
        let name = Name::account(name)?;
        loop {
            let read = self.admin.read(principal, |view| {
                let rule = resource::get::<Rules>(view, name.as_str())?
                    .ok_or_else(|| AdminError::NotFound(format!("the sync rule {name}")))?;
                Ok(match resource::get::<Progress>(view, name.as_str())? {
                    Some(stored) => (stored.body, stored.revision),
                    None => (
                        SyncProgress {
                            requested: 0,
                            ..fresh_progress(view, &rule.name, &rule.body)?
                        },
                        ABSENT,
                    ),
                })
            });
            let (mut progress, revision) = read.await?;
            progress.requested += 1;
            let run = progress.requested;
            let put = resource::put::<Progress>(name.as_str(), progress, Some(revision))?;
            match self.admin.propose(put, principal.name()).await {
                // The sync worker updated the progress record concurrently, so retry.
                Err(AdminError::Conflict) => {}
                outcome => return outcome.map(|_| run),
            }
        }
    }

    /// Compares the source and the destination of a sync rule. Each difference is reported as a failure in the returned
    /// run.
    #[crate::boxed]
    pub async fn verify_sync(
        &self,
        principal: &Principal,
        name: &str,
    ) -> Result<proto::resource::SyncRun> {
        let name = Name::account(name)?;
        let rule = self
            .admin
            .read(principal, |view| {
                Ok(resource::get::<Rules>(view, name.as_str())?)
            })
            .await?;
        let rule = rule.ok_or_else(|| AdminError::NotFound(format!("the sync rule {name}")))?;
        Ok(Box::pin(sync::verify(&self.cache, rule)).await?)
    }

    /// Returns all sync rules with their progress.
    #[crate::boxed]
    pub async fn syncs(&self, principal: &Principal) -> Result<Vec<SyncStatus>> {
        self.admin
            .read(principal, |view| {
                let rules = resource::list::<Rules>(view, "", None, usize::MAX)?.into_iter();
                rules
                    .map(|rule| {
                        let progress =
                            resource::get::<Progress>(view, &rule.name)?.map(|stored| stored.body);
                        Ok(SyncStatus {
                            name: rule.name,
                            rule: Some(rule.body),
                            progress,
                        })
                    })
                    .collect()
            })
            .await
    }
}
