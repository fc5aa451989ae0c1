//! Which pulls the scan and signature rules refuse.

use std::sync::Arc;

use metadata::ids::LogIndex;
use metadata::policy;
use metadata::resource::{self, Stored};
use mirror::cache::Target;
use mirror::{Document, MirrorError, Result, Source as _};
use oci::{Digest, Manifest, Reference, RepositoryName, media_type};
use proto::admin::{ImageVerdict, SignatureCheck};
use proto::resource::{ScanRule, SignatureRule};
use quick_cache::sync::Cache;

use crate::Policies;
use crate::scan::{self, Scans};
use crate::signature::{Signatures, Verified};

const REMEMBERED: usize = 16_384;
/// Docker also runs images whose config has one of the generic types.
const RUNNABLE_CONFIGS: [&str; 6] = [
    media_type::OCI_CONFIG,
    media_type::DOCKER_CONFIG,
    "application/octet-stream",
    "application/json",
    "text/html",
    "application/vnd.docker.distribution.manifest.v1+prettyjws",
];
/// Layers that cosign and BuildKit store under an image config.
const STATEMENTS: [&str; 7] = [
    "application/vnd.dev.cosign.",
    "application/vnd.dsse.",
    "application/vnd.in-toto",
    "application/vnd.cyclonedx",
    "application/vnd.syft",
    "application/spdx",
    "text/spdx",
];

/// A request for a manifest.
pub struct Pull<'a> {
    /// Where it is stored, or will be.
    pub repository: &'a RepositoryName,
    /// What the reference names.
    pub digest: Digest,
    /// Set if an upstream serves the repository.
    pub upstream: Option<&'a Target>,
}

/// The rules that cover one repository.
pub(crate) struct Rules {
    revision: LogIndex,
    pub(crate) scans: Vec<Stored<ScanRule>>,
    pub(crate) signatures: Vec<Stored<SignatureRule>>,
}

/// What a manifest is to the rules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Image,
    /// A signature, attestation or report: nothing that can run, and needed to judge what can.
    Attachment,
    Other,
}

impl Class {
    /// The pusher chooses the media types, so whatever a runtime would take is an image.
    pub(crate) fn of(manifest: &Manifest) -> Class {
        let mut layers = manifest
            .layers()
            .iter()
            .map(|layer| layer.media_type.as_str());
        let is_runnable = manifest.config().is_some_and(|config| {
            RUNNABLE_CONFIGS.contains(
                &config
                    .media_type
                    .as_str()
                    .split(';')
                    .next()
                    .unwrap_or_default()
                    .trim(),
            )
        });
        let is_attached = if is_runnable || manifest.subject().is_none() {
            layers.all(|name| STATEMENTS.iter().any(|prefix| name.starts_with(prefix)))
        } else {
            !layers.any(|name| name.contains("tar"))
        };
        if is_attached && !manifest.layers().is_empty() {
            Class::Attachment
        } else if is_runnable {
            Class::Image
        } else {
            Class::Other
        }
    }
}

pub(crate) struct State {
    rules: Cache<RepositoryName, Arc<Rules>>,
    classes: Cache<Digest, Class>,
    pub(crate) verified: Cache<(RepositoryName, Digest, String, LogIndex), Verified>,
}

impl Default for State {
    fn default() -> State {
        State {
            rules: Cache::new(REMEMBERED),
            classes: Cache::new(REMEMBERED),
            verified: Cache::new(REMEMBERED),
        }
    }
}

impl Policies {
    pub(crate) fn rules(&self, name: &RepositoryName) -> Result<Arc<Rules>> {
        self.local.look(|view| {
            let revision = resource::revision(view)?;
            if let Some(rules) = self
                .gates
                .rules
                .get(name)
                .filter(|rules| rules.revision == revision)
            {
                return Ok(rules);
            }
            let rules = Arc::new(Rules {
                revision,
                scans: policy::matching::<Scans>(view, name)?,
                signatures: policy::matching::<Signatures>(view, name)?,
            });
            self.gates.rules.insert(name.clone(), rules.clone());
            Ok(rules)
        })
    }

    pub(crate) async fn document(&self, pull: &Pull<'_>) -> Result<Document> {
        let reference = Reference::Digest(pull.digest);
        match pull.upstream {
            Some(target) => {
                self.cache
                    .view(target)
                    .manifest(pull.repository, &reference)
                    .await
            }
            None => self.local.manifest(pull.repository, &reference).await,
        }
    }

    pub(crate) async fn class(&self, pull: &Pull<'_>) -> Result<Class> {
        let classify = async { Ok(Class::of(&self.document(pull).await?.parse()?)) };
        self.gates
            .classes
            .get_or_insert_async(&pull.digest, classify)
            .await
    }

    /// Notes the pull, or fails with [`MirrorError::Denied`] and the reason.
    pub async fn admit(&self, pull: &Pull<'_>) -> Result<()> {
        if let Some(refusal) = Box::pin(self.refusal(pull, self.rules(pull.repository)?)).await? {
            return Err(MirrorError::Denied(refusal));
        }
        self.pulls.note(pull.repository, pull.digest);
        Ok(())
    }

    async fn refusal(&self, pull: &Pull<'_>, rules: Arc<Rules>) -> Result<Option<String>> {
        let required = || rules.signatures.iter().filter(|rule| rule.body.is_required);
        if required().next().is_none() && rules.scans.iter().all(|rule| rule.body.block.is_none()) {
            return Ok(None);
        }
        let class = self.class(pull).await?;
        for rule in required().filter(|_| class != Class::Attachment) {
            if self.verify(pull, rule).await?.is_none() {
                return Ok(Some(format!(
                    "the image is not signed by a key that the signature rule {} trusts",
                    rule.name
                )));
            }
        }
        if class != Class::Image {
            return Ok(None);
        }
        self.local
            .look(|view| scan::refusal(view, pull.repository, &pull.digest, &rules.scans))
    }

    /// What the rules know about an image, or about the platforms of an index.
    pub async fn inspect(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<ImageVerdict> {
        let (digest, rules) = (
            self.local.resolve(repository, reference).await?,
            self.rules(repository)?,
        );
        let target = self.cache.cached_target(repository)?;
        let pull = |digest| Pull {
            repository,
            digest,
            upstream: target.as_ref(),
        };
        let (mut verdict, mut refusal) = (
            ImageVerdict {
                digest: digest.to_string(),
                ..ImageVerdict::default()
            },
            self.refusal(&pull(digest), rules.clone()).await?,
        );
        for rule in &rules.signatures {
            let verified = self.verify(&pull(digest), rule).await?;
            verdict.signatures.push(SignatureCheck {
                rule: rule.name.clone(),
                is_required: rule.body.is_required,
                format: verified
                    .map(|verified| verified.format)
                    .unwrap_or_default()
                    .to_owned(),
                signature: verified
                    .map(|verified| verified.signature.to_string())
                    .unwrap_or_default(),
            });
        }
        for image in self.images(repository, digest).await? {
            verdict.scans.push(
                self.local
                    .look(|view| scan::show(view, repository, &image))?,
            );
            refusal = refusal.or(self
                .local
                .look(|view| scan::refusal(view, repository, &image, &rules.scans))?);
        }
        Ok(ImageVerdict {
            refusal: refusal.unwrap_or_default(),
            ..verdict
        })
    }
}
