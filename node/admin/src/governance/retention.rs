//! Runs the retention rules when a user requests it.

use metadata::pattern::RepositoryPattern;
use metadata::{query, resource};
use oci::{Reference, RepositoryName};
use policy::retention::{Deletions, Fingerprints};
use policy::signature::Signatures;
use proto::admin::RetainReply;

use crate::plan::{self, Action, Planner, Pulls, counted};
use crate::{AdminError, Governance, Principal, Result, blocking};

type Run = (RetainReply, Deletions);

impl Governance {
    /// Runs the retention rules now, or shows what they would do.
    #[crate::boxed]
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
        let has_signature_rules = self
            .admin
            .look(|view| Ok(!resource::list::<Signatures>(view, "", None, 1)?.is_empty()))?;
        // A retention run plans each repository as it goes, so it needs a dry run first only if its plan could stop it.
        // A run can cause harm only by deleting a signed index or the scanner's database.
        let may_harm = has_signature_rules || self.policies.scan_database().is_some();
        if !dry_run && !self.admin.review.may_hold() && !may_harm {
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
                "the repository {name} changed during the run, so retention deleted only {}; run \
                 retention again to review and delete the rest",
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

    /// Returns the pulls that may be refused after the retention run. If the run deletes a signed index but keeps one
    /// of its platform manifests, that manifest may lose the signature that it relied on.
    async fn unsigned_platforms(
        &self,
        reply: &RetainReply,
        deletions: &Deletions,
    ) -> Result<Pulls> {
        let indexes = deletions.unlisted.iter();
        let mut gone = Vec::from_iter(
            indexes.map(|(name, index, _)| (name.clone(), Reference::Digest(*index))),
        );
        for one in reply.tags.iter().filter(|one| one.is_deleted) {
            gone.push((
                RepositoryName::parse(&one.repository)?,
                Reference::parse(&one.tag)?,
            ));
        }
        let admin = self.admin.clone();
        blocking(move || admin.look(|view| Pulls::without(view, gone))).await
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
        planner.count(
            Action::DeleteTag,
            reply.deleted_tags - tags.clone().count() as u64,
        );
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
        planner.note(deletions.kept_images.iter().cloned());
        if let Some((name, reference)) = &self.policies.scan_database()
            && tags
                .clone()
                .any(|one| one.repository == name.as_str() && one.tag == reference.to_string())
        {
            planner.harm([plan::scan_database_warning(name, reference)]);
        }
        if !deletions.unlisted.is_empty() {
            self.unsigned_platforms(reply, deletions)
                .await?
                .note(&self.policies, &mut planner)
                .await;
        }
        if !pattern.is_empty() && pattern != "*" {
            let patterns = Vec::from_iter(RepositoryPattern::parse(pattern));
            let found = self
                .admin
                .look(|view| Ok(query::matching_repositories(view, &patterns, None, 1)?))?;
            planner.hint(
                found
                    .is_empty()
                    .then(|| format!("no repository matches {pattern}{}", plan::hint(pattern))),
            );
        }
        Ok(planner)
    }
}
