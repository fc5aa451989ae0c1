//! Predicts which pulls would be refused after a change that has not been made yet.

use std::collections::BTreeSet;

use metadata::changes::Changes;
use metadata::{difference, query};
use oci::{Digest, Reference, RepositoryName, Tag};
use registry::content::{Assumed, Result};

use crate::{Policies, Pull, Requester, Rules};

/// Whether a pull would be served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// No rule refuses the pull.
    Allowed,
    /// A rule refuses the pull for the given reason.
    Refused(String),
    /// The outcome cannot be predicted, for example because the manifest is deleted or an upstream registry would have
    /// to be contacted.
    Unknown,
}

impl Rules {
    /// Returns true if any of these rules can refuse a pull, rather than only report on the image.
    pub fn can_refuse(&self) -> bool {
        self.has_blocks || self.require_signature() || self.block_findings()
    }

    /// Returns true if the rules refuse pulls of unsigned images.
    pub fn require_signature(&self) -> bool {
        self.signatures.iter().any(|rule| rule.body.is_required)
    }

    /// Returns true if the rules can refuse a pull because of a scan result.
    pub fn block_findings(&self) -> bool {
        self.scans.iter().any(|rule| rule.body.block.is_some())
    }
}

impl Policies {
    /// Returns a service that evaluates rules as if `changes` had been applied. `lenders` are the source repositories
    /// of any blobs that the changes add. The new service shares no cached rule results with this one.
    pub fn assuming(&self, changes: Changes, lenders: BTreeSet<RepositoryName>) -> Policies {
        let assumed = Assumed::new(&self.local, changes, lenders);
        Policies {
            local: assumed.local.clone(),
            cache: self.cache.clone(),
            options: self.options.clone(),
            clock: self.clock.clone(),
            gates: Default::default(),
            pulls: Default::default(),
            assumed: Some(assumed),
        }
    }

    /// If the simulated change deletes the image that holds the scanner's database, returns that image. `before` is the
    /// service for the state before the change.
    pub fn loses_scan_database(&self, before: &Policies) -> Option<(RepositoryName, Reference)> {
        let database = self.scan_database()?;
        let (name, reference) = &database;
        let has = |state: &Policies| {
            let found = state
                .local
                .look(|view| difference::resolve(view, name, reference));
            found.is_ok_and(|digest| digest.is_some())
        };
        (has(before) && !has(self)).then_some(database)
    }

    /// Predicts whether `rules` would allow a pull of a stored manifest, using the same checks as a real pull.
    pub async fn verdict(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        reference: &Reference,
        digest: Digest,
    ) -> Result<Forecast> {
        if !rules.can_refuse() {
            return Ok(Forecast::Allowed);
        }
        let target = self.cache.upstream_of(repository, reference)?;
        // Skip the check, because verifying signatures would send the upstream registry a request for every tag in the
        // plan.
        if target.is_some() && rules.require_signature() {
            return Ok(Forecast::Unknown);
        }
        let pull = Pull {
            repository,
            digest,
            upstream: target.as_ref(),
        };
        let refusal =
            Box::pin(self.refusal_by(rules, &pull, Requester::anybody(reference))).await?;
        Ok(refusal.map_or(Forecast::Allowed, Forecast::Refused))
    }

    /// Predicts whether `rules` would allow a pull of `repository:tag` once the tag points to `digest`. `source` is the
    /// repository from which a release would copy the manifest and its signatures.
    ///
    /// This handles the release of a single image. Use [`Policies::assuming`] for other changes.
    pub async fn forecast(
        &self,
        rules: &Rules,
        (repository, tag): (&RepositoryName, &Tag),
        digest: Digest,
        source: Option<&RepositoryName>,
    ) -> Result<Forecast> {
        let has = |name| {
            Ok::<_, registry::content::ContentError>(
                self.local
                    .look(|view| query::manifest(view, name, &digest))?
                    .is_some(),
            )
        };
        let pull = |repository| Pull {
            repository,
            digest,
            upstream: None,
        };
        if !rules.can_refuse() {
            return Ok(Forecast::Allowed);
        }
        let holder = if has(repository)? {
            Some(repository)
        } else {
            source
        };
        let Some(holder) = holder else {
            return Ok(Forecast::Unknown);
        };
        for rule in rules.signatures.iter().filter(|rule| rule.body.is_required) {
            if self.cache.cached_target(repository)?.is_some() {
                return Ok(Forecast::Unknown);
            }
            let mut is_signed =
                holder == repository && self.verify(&pull(repository), rule).await?.is_some();
            if let Some(source) = source.filter(|_| !is_signed) {
                // A release does not overwrite the target's existing cosign tag, and does not copy the signature of a
                // parent index.
                let own = self
                    .local
                    .look(|view| query::tag(view, repository, &Tag::attached(&digest, "sig")))?;
                is_signed = self
                    .verify_own(&pull(source), &rule.body)
                    .await?
                    .is_some_and(|found| !(found.is_tagged && own.is_some()));
            }
            if !is_signed {
                return Ok(Forecast::Refused(crate::signature::refusal(&rule.name)));
            }
        }
        let scans = Rules {
            has_blocks: rules.has_blocks,
            revision: rules.revision,
            scans: rules.scans.clone(),
            signatures: Vec::new(),
        };
        let reference = Reference::Tag(tag.clone());
        let refusal =
            Box::pin(self.refusal_by(&scans, &pull(holder), Requester::anybody(&reference)))
                .await?;
        Ok(refusal.map_or(Forecast::Allowed, Forecast::Refused))
    }
}
