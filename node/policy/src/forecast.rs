//! The pulls that would be refused after a change that has not been made yet.

use metadata::query;
use mirror::Result;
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
        self.signatures.iter().any(|rule| rule.body.is_required)
            || self.scans.iter().any(|rule| rule.body.block.is_some())
    }
}

impl Policies {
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
