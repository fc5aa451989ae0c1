//! Decides whether a pull is refused by a block, a scan rule or a signature rule.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::ids::LogIndex;
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use metadata::{event, policy, query};
use mirror::block::BlockCache;
use mirror::cache::Target;
use oci::{Digest, Manifest, MediaType, Reference, RepositoryName};
use registry::content::{ContentError, Result, Source};

use proto::admin::{ImageVerdict, SignatureCheck};
use proto::resource::{ScanRule, SignatureRule};
use quick_cache::sync::Cache;

use crate::Policies;
use crate::block;
use crate::class::Class;
use crate::platforms::LISTED_MAX;
use crate::scan::{self, Scans};
use crate::signature::{Signatures, Unsigned, Verified};

const REMEMBERED: usize = 16_384;
const PLATFORMS_SHOWN: usize = 32;
const RECENT_EVENTS: u64 = 1000;

/// A request for a manifest.
pub struct Pull<'a> {
    /// The repository in which the manifest is stored, or will be stored once it is fetched.
    pub repository: &'a RepositoryName,
    /// The digest of the requested manifest.
    pub digest: Digest,
    /// The upstream registry, if the repository is a pull-through cache.
    pub upstream: Option<&'a Target>,
}

/// The properties of a client and its request that determine which rules apply.
#[derive(Clone, Copy)]
pub struct Requester<'a> {
    /// Returns true if the client is the given account, or belongs to the given group, such as `group:signers`.
    pub is: &'a (dyn Fn(&str) -> bool + Sync),
    /// The tag or digest that the client requested.
    pub reference: &'a Reference,
    /// True for a HEAD request, which only checks that the manifest exists.
    pub is_head: bool,
}

impl<'a> Requester<'a> {
    /// Returns a requester that is not exempt from any rule.
    pub fn anybody(reference: &'a Reference) -> Requester<'a> {
        Requester {
            is: &|_| false,
            is_head: false,
            reference,
        }
    }

    fn is_bound_by(&self, exempt: &[String]) -> bool {
        !exempt.iter().any(|subject| (self.is)(subject))
    }

    /// Returns true if the request could be for an attachment, such as a signature. Tools fetch attachments by digest,
    /// or by a tag like `sha256-HEX.sig`.
    fn looks_for_attachment(&self) -> bool {
        self.reference
            .tag()
            .is_none_or(|tag| policy::attachment(tag).is_some())
    }
}

/// Formats a rule's exemptions for the audit log.
pub(crate) fn exempt_summary(exempt: &[String]) -> String {
    if exempt.is_empty() {
        String::new()
    } else {
        format!(", exempt {:.1000}", exempt.join(","))
    }
}

/// The scan and signature rules that apply to one repository.
pub struct Rules {
    pub(crate) revision: LogIndex,
    pub(crate) scans: Vec<Stored<ScanRule>>,
    pub(crate) signatures: Vec<Stored<SignatureRule>>,
    /// True if a block covers the repository. The blocks themselves are shared by all repositories.
    pub(crate) has_blocks: bool,
}

impl Rules {
    /// Loads the rules that apply to a repository. `view` may be a simulated state that contains unsaved rules.
    pub fn load(
        view: &dyn MetadataView,
        name: &RepositoryName,
    ) -> std::result::Result<Rules, ViewError> {
        /// The next placeholder revision for an unsaved rule. Verified signatures are cached by rule revision, so a
        /// placeholder must differ from every real revision. The counter therefore counts down from `u64::MAX`.
        static UNSAVED: AtomicU64 = AtomicU64::new(u64::MAX);
        let mut signatures = policy::matching::<Signatures>(view, name)?;
        for rule in signatures
            .iter_mut()
            .filter(|rule| rule.revision == resource::ABSENT)
        {
            rule.revision = LogIndex(UNSAVED.fetch_sub(1, Ordering::Relaxed));
        }
        Ok(Rules {
            revision: resource::revision(view)?,
            scans: policy::matching::<Scans>(view, name)?,
            signatures,
            has_blocks: block::covers(view, name)?,
        })
    }

    /// Returns true if any rule verifies signatures or can refuse a pull.
    pub fn have_effect(&self) -> bool {
        !self.signatures.is_empty() || self.can_refuse()
    }
}

pub(crate) struct State {
    rules: Cache<RepositoryName, Arc<Rules>>,
    pub(crate) blocked: BlockCache,
    /// The cached class of each manifest. The key includes the media type, because the same bytes can be pushed with
    /// different media types.
    classes: Cache<(Digest, Option<MediaType>), Class>,
    pub(crate) verified: Cache<(RepositoryName, Digest, String, LogIndex), Verified>,
    pub(crate) unsigned: Cache<(RepositoryName, Digest, String, LogIndex), Unsigned>,
}

impl Default for State {
    fn default() -> State {
        State {
            rules: Cache::new(REMEMBERED),
            blocked: BlockCache::default(),
            classes: Cache::new(REMEMBERED),
            verified: Cache::new(REMEMBERED),
            unsigned: Cache::new(REMEMBERED),
        }
    }
}

impl Policies {
    pub(crate) fn source(&self) -> &dyn Source {
        self.assumed.as_ref().map_or(&self.local, |assumed| assumed)
    }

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
            let rules = Arc::new(Rules::load(view, name)?);
            self.gates.rules.insert(name.clone(), rules.clone());
            Ok(rules)
        })
    }

    pub(crate) async fn manifest(&self, pull: &Pull<'_>) -> Result<Manifest> {
        // The request has already waited for the local state to be up to date, so a stored manifest can be read without
        // another read barrier.
        let stored = self.local.look(|view| {
            let record = query::manifest(view, pull.repository, &pull.digest)?;
            Ok(record.zip(query::manifest_body(view, pull.repository, &pull.digest)?))
        })?;
        if let Some((record, body)) = stored {
            return Ok(Manifest::parse(Some(&record.media_type), &body)?);
        }
        let view = pull.upstream.map(|target| self.cache.view(target));
        let source: &dyn Source = view.as_ref().map_or(self.source(), |view| view);
        source
            .manifest(pull.repository, &Reference::Digest(pull.digest))
            .await?
            .parse()
    }

    pub(crate) async fn class(&self, pull: &Pull<'_>) -> Result<Class> {
        let record = self
            .local
            .look(|view| query::manifest(view, pull.repository, &pull.digest))?;
        let key = (pull.digest, record.map(|record| record.media_type));
        let classify = async {
            let view = pull.upstream.map(|target| self.cache.view(target));
            let source: &dyn Source = view.as_ref().map_or(self.source(), |view| view);
            Class::of(source, pull.repository, self.manifest(pull).await?).await
        };
        if key.1.is_none() {
            return Box::pin(classify).await;
        }
        self.gates
            .classes
            .get_or_insert_async(&key, Box::pin(classify))
            .await
    }

    /// Checks the pull of a requester that is not exempt from any rule, and records it if it is allowed.
    pub async fn admit(&self, pull: &Pull<'_>) -> Result<()> {
        self.admit_for(pull, Requester::anybody(&Reference::Digest(pull.digest)))
            .await?;
        self.note_pull(pull, None, true);
        Ok(())
    }

    /// Checks a pull against the rules. Returns [`ContentError::Denied`] with the reason if a rule refuses it.
    pub(crate) async fn admit_for(&self, pull: &Pull<'_>, requester: Requester<'_>) -> Result<()> {
        let rules = self.rules(pull.repository)?;
        if rules.have_effect()
            && let Some(refusal) = Box::pin(self.refusal_by(&rules, pull, requester)).await?
        {
            return Err(ContentError::Denied(refusal));
        }
        Ok(())
    }

    pub(crate) fn note_pull(&self, pull: &Pull<'_>, account: Option<&str>, is_counted: bool) {
        self.pulls.note(
            pull.repository,
            pull.digest,
            account,
            is_counted,
            self.clock.unix_ms(),
        );
    }

    /// Returns true if `principal` recently pushed this manifest, and therefore already knows its content.
    pub fn was_just_pushed(&self, pull: &Pull<'_>, principal: &str) -> Result<bool> {
        let digest = pull.digest.to_string();
        let is_own = |event: &event::Event| {
            event.action == "manifest.push"
                && event.digest == digest
                && event.principal == principal
                && event.target == pull.repository.as_str()
        };
        self.local.look(|view| {
            let since = event::chain(view)?.last.saturating_sub(RECENT_EVENTS);
            Ok(!event::after(view, since, 1, is_own)?.events.is_empty())
        })
    }

    /// Returns the reason why a stored manifest may not be pulled by `reference`, or `None` if the pull is allowed.
    pub async fn refusal_of(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        digest: Digest,
    ) -> Result<Option<String>> {
        let target = self.cache.upstream_of(repository, reference)?;
        let pull = Pull {
            repository,
            digest,
            upstream: target.as_ref(),
        };
        Box::pin(self.refusal(&pull, Requester::anybody(reference))).await
    }

    /// Returns the reason why the rules refuse a pull, or `None` if they allow it. Unlike [`Policies::admit`], this
    /// does not record the pull.
    pub async fn refusal(
        &self,
        pull: &Pull<'_>,
        requester: Requester<'_>,
    ) -> Result<Option<String>> {
        self.refusal_by(&*self.rules(pull.repository)?, pull, requester)
            .await
    }

    pub(crate) async fn refusal_by(
        &self,
        rules: &Rules,
        pull: &Pull<'_>,
        requester: Requester<'_>,
    ) -> Result<Option<String>> {
        if rules.has_blocks
            && let Some(refusal) = self.block_refusal(pull).await?
        {
            return Ok(Some(refusal));
        }
        for rule in &rules.signatures {
            if !rule.body.is_required || !requester.is_bound_by(&rule.body.exempt) {
                continue;
            } else if requester.looks_for_attachment() && self.is_attachment(pull).await? {
                return Ok(None);
            } else if self.verify(pull, rule).await?.is_none() {
                return Ok(Some(crate::signature::refusal(&rule.name)));
            }
        }
        let is_blocking = |rule: &&Stored<ScanRule>| {
            rule.body.block.is_some() && requester.is_bound_by(&rule.body.exempt)
        };
        let blocking: Vec<_> = rules.scans.iter().filter(is_blocking).collect();
        let Some(first) = blocking.first() else {
            return Ok(None);
        };
        let Some(platforms) = self.platforms(pull).await? else {
            return Ok(Some(format!(
                "the scan rule {} blocks the index: it lists more than {LISTED_MAX} manifests",
                first.name
            )));
        };
        for platform in &platforms {
            let refusal = self.local.look(|view| {
                scan::refusal(view, pull, platform, &blocking, self.clock.unix_ms())
            })?;
            if refusal.is_some() {
                return Ok(refusal);
            }
        }
        Ok(None)
    }

    /// Checks a stored manifest against `rules`, and returns two values. The first is the reason for refusing pulls, or
    /// `None` if pulls are allowed. The second is whether a trusted key has signed the manifest, or `None` if there are
    /// no signature rules.
    pub async fn evaluate(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        reference: &Reference,
        digest: Digest,
    ) -> Result<(Option<String>, Option<bool>)> {
        let target = self.cache.upstream_of(repository, reference)?;
        let (pull, mut is_verified) = (
            Pull {
                repository,
                digest,
                upstream: target.as_ref(),
            },
            None,
        );
        for rule in &rules.signatures {
            is_verified =
                Some(is_verified == Some(true) || self.verify(&pull, rule).await?.is_some());
        }
        Ok((
            Box::pin(self.refusal_by(rules, &pull, Requester::anybody(reference))).await?,
            is_verified,
        ))
    }

    /// Returns an image's signature checks, its scan results, and any reason why its pulls are refused. For an index,
    /// the scan results are those of its first `PLATFORMS_SHOWN` stored platforms.
    pub async fn inspect(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<ImageVerdict> {
        let (digest, rules) = (
            self.local.resolve(repository, reference).await?,
            self.rules(repository)?,
        );
        let target = self.cache.upstream_of(repository, reference)?;
        let pull = |digest| Pull {
            repository,
            digest,
            upstream: target.as_ref(),
        };
        let mut verdict = ImageVerdict {
            digest: digest.to_string(),
            refusal: self
                .refusal_of(repository, reference, digest)
                .await?
                .unwrap_or_default(),
            ..ImageVerdict::default()
        };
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
        for image in self
            .images(repository, digest)
            .await?
            .iter()
            .take(PLATFORMS_SHOWN)
        {
            verdict.scans.push(
                self.local
                    .look(|view| scan::show(view, repository, image, self.clock.unix_ms()))?,
            );
        }
        Ok(verdict)
    }
}
