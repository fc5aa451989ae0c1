//! Retention runs on request.

use metadata::pattern::RepositoryPattern;
use metadata::query;
use policy::retention::{Deletions, Fingerprints};
use proto::admin::RetainReply;

use crate::plan::{self, Action, Planner, Pulls, counted};
use crate::{AdminError, Governance, Principal, Result};

type Run = (RetainReply, Deletions);

impl Governance {
    /// Runs the retention rules now, or shows what they would do.
    pub async fn retain(
        &self,
        principal: &Principal,
        pattern: &str,
        dry_run: bool,
    ) -> Result<RetainReply> {
        let patterns = principal.authority()?.scope(pattern)?;
        if !dry_run && !matches!(principal, Principal::Operator) {
            self.registry.require_deletes()?;
        }
        // A run plans each repository itself, so it is planned in advance only where that could stop it.
        if !dry_run && !self.admin.review.may_hold() {
            let done = self.run_retention(principal, patterns, false, None).await?;
            self.admin
                .admit(self.plan_of(pattern, &done).await?, false)?;
            return Ok(done.0);
        }
        let planned = self
            .run_retention(principal, patterns.clone(), true, None)
            .await?;
        self.admin
            .admit(self.plan_of(pattern, &planned).await?, dry_run)?;
        if dry_run {
            return Ok(planned.0);
        }
        let options = self.admin.review.options();
        let confirmed =
            (options.asks || !options.plan_id.is_empty()).then_some(planned.1.fingerprints);
        let (reply, done) = self
            .run_retention(principal, patterns, false, confirmed.clone())
            .await?;
        match confirmed
            .iter()
            .flatten()
            .find(|(name, planned)| done.fingerprints.get(name) != Some(planned))
        {
            Some((name, _)) => Err(AdminError::Precondition(format!(
                "{name} changed during the run, which deleted only {}; plan the rest again",
                counted(reply.deleted_tags, "tag")
            ))),
            None => Ok(reply),
        }
    }

    async fn run_retention(
        &self,
        principal: &Principal,
        patterns: Vec<String>,
        dry_run: bool,
        confirmed: Option<Fingerprints>,
    ) -> Result<Run> {
        let (policies, subject) = (self.policies.clone(), principal.name().to_owned());
        let turn = principal.authority()?.long_call()?;
        let run = self
            .admin
            .work
            .token()
            .run_until_cancelled_owned(async move {
                let _turn = turn;
                policies
                    .retain_confirmed(&patterns, dry_run, &subject, confirmed.as_ref())
                    .await
            });
        let stopping = || AdminError::Unavailable("this node is stopping".to_owned());
        self.admin
            .tracked(async move { Ok(run.await.ok_or_else(stopping)??) })
            .await
    }

    async fn plan_of(&self, pattern: &str, (reply, deletions): &Run) -> Result<Planner> {
        let mut planner = Planner::default();
        let tags = reply.tags.iter().filter(|one| one.is_deleted);
        for one in tags.clone() {
            planner.effect(
                Action::DeleteTag,
                format!("{}:{}", one.repository, one.tag),
                &one.reason,
            );
        }
        planner.count(Action::DeleteTag, reply.deleted_tags - tags.count() as u64);
        for target in &deletions.manifests {
            planner.effect(Action::DeleteImage, target.clone(), "");
        }
        planner.count(
            Action::DeleteImage,
            deletions.manifest_count - deletions.manifests.len() as u64,
        );
        deletions
            .fingerprints
            .values()
            .for_each(|hash| planner.bind(&[hash.as_bytes()]));
        planner.warn((deletions.overruled_tags > 0).then(|| {
            format!(
                "an administrator's rule deletes {} that an owner has made immutable or keeps in an image set",
                counted(deletions.overruled_tags, "tag")
            )
        }));
        planner.note(deletions.kept_images.iter().cloned());
        let mut pulls = Pulls::default();
        deletions
            .unlisted
            .iter()
            .for_each(|(name, index, platform)| pulls.unlists(name, *index, *platform));
        pulls.note(&self.policies, &mut planner).await;
        if !pattern.is_empty() && pattern != "*" {
            let patterns = Vec::from_iter(RepositoryPattern::parse(pattern));
            let found = self
                .admin
                .look(|view| Ok(query::matching_repositories(view, &patterns, None, 1)?))?;
            planner.warn(
                found
                    .is_empty()
                    .then(|| format!("no repository matches {pattern}{}", plan::hint(pattern))),
            );
        }
        Ok(planner)
    }
}
