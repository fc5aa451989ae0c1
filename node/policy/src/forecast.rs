//! The pulls that would be refused after a change that has not been made yet.

use std::collections::BTreeSet;

use metadata::changes::Changes;
use metadata::{difference, query};
use mirror::{Assumed, Result};
use oci::{Digest, Reference, RepositoryName, Tag};

use crate::{Policies, Pull, Requester, Rules};

/// Whether a pull would be served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// No rule refuses it.
    Allowed,
    /// With the reason.
    Refused(String),
    /// The manifest is deleted, or the answer needs an upstream.
    Unknown,
}

impl Rules {
    /// False if they only report.
    pub fn can_refuse(&self) -> bool {
        self.require_signature() || self.block_findings()
    }

    /// Whether an unsigned image is refused.
    pub fn require_signature(&self) -> bool {
        self.signatures.iter().any(|rule| rule.body.is_required)
    }

    /// Whether the result of a scan can refuse a pull.
    pub fn block_findings(&self) -> bool {
        self.scans.iter().any(|rule| rule.body.block.is_some())
    }
}

impl Policies {
    /// The service for the state after a trial's `changes`, which link blobs of `lenders`. It shares no cache with this one.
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

    /// The scanner's database, if `before` has it and this state does not.
    pub fn loses_scan_database(&self, before: &Policies) -> Option<&(RepositoryName, Reference)> {
        let database @ (name, reference) = self.scan_database()?;
        let has = |state: &Policies| {
            let found = state
                .local
                .look(|view| difference::resolve(view, name, reference));
            found.is_ok_and(|digest| digest.is_some())
        };
        (has(before) && !has(self)).then_some(database)
    }

    /// What a pull of a stored manifest would get under `rules`, from the code that serves it.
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
        // A plan must not send an upstream a request for each tag.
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

    /// The rules that require signatures, each with a signature of this very manifest that satisfies it.
    pub async fn own_signatures(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<Vec<(String, Option<Digest>)>> {
        let (rules, mut found) = (self.rules(repository)?, Vec::new());
        let pull = Pull {
            repository,
            digest,
            upstream: None,
        };
        for rule in rules.signatures.iter().filter(|rule| rule.body.is_required) {
            let verified = self.verify_own(&pull, &rule.body).await?;
            found.push((
                rule.name.clone(),
                verified.map(|verified| verified.signature),
            ));
        }
        Ok(found)
    }

    /// For `repository:tag` once it points to `digest` under `rules`. A release brings the manifest and its signatures from `source`.
    /// It predicts a release of one image; [`Policies::assuming`] answers for any change.
    pub async fn forecast(
        &self,
        rules: &Rules,
        (repository, tag): (&RepositoryName, &Tag),
        digest: Digest,
        source: Option<&RepositoryName>,
    ) -> Result<Forecast> {
        let has = |name| {
            Ok::<_, mirror::MirrorError>(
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
                // The target keeps its own cosign tag, and the signature of an index stays with that index.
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
