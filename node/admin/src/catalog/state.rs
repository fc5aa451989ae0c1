//! Adds policy information to a page of tags: immutability, signatures, scan results and whether pulls are refused.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::policy::{Policies, Rules, scan};
use metadata::keep::{Reason, Reasons};
use metadata::policy;
use metadata::query::browse::Attached;
use metadata::view::MetadataView;
use metadata::{query, resource};
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::admin::{ListedAttachment, ListedTag, TagState};
use quick_cache::sync::Cache;
use runtime::Age as _;

use super::summary;
use crate::Result;

const ATTACHMENTS_MAX: usize = 16;
const PLATFORMS_MAX: usize = 64;
const VERDICTS_MAX: usize = 8192;
/// How long the result of a rule check is cached. It must expire because it depends on things outside the cache key:
/// the time, and the signatures of the indexes that list the image.
const VERDICT_MAX_AGE: Duration = Duration::from_secs(10);
/// The time limit for checking the rules for one page of tags. A check can be slow if the signatures are at an upstream
/// registry or on a node that is down.
pub(super) const RULES_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a rule check. The first value is the reason for refusing pulls, or `None` if pulls are allowed. The
/// second is whether a trusted key has signed the image, or `None` if no signature rule applies.
type Verdict = (Option<String>, Option<bool>);

pub(super) struct States {
    pub(super) policies: Arc<Policies>,
    /// Cached results of rule checks, keyed by the image's digest and a hash of the check's inputs. They are only
    /// displayed, and never decide a real pull.
    verdicts: Cache<(Digest, u64), (Verdict, Instant)>,
}

/// A page of tags that has not yet been checked against the scan and signature rules.
pub(super) struct Pending {
    name: RepositoryName,
    rules: Rules,
    rows: Vec<(Tag, Digest, u64)>,
    /// True if a scan rule covers the repository, or a scan of any image has been requested.
    expects_scans: bool,
}

fn attachments(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Result<Vec<ListedAttachment>> {
    let mut found = Vec::new();
    query::browse::each_attachment(view, name, digest, ATTACHMENTS_MAX, |attached| {
        let (digest, kind) = match attached {
            Attached::Tag(tag, digest) => (
                digest,
                match tag.as_str().rsplit('.').next() {
                    Some("sig") => "signature",
                    Some("att") => "attestation",
                    Some("sbom") => "sbom",
                    _ => "artifact",
                },
            ),
            Attached::Referrer(one) => (
                one.digest,
                summary::detailed_kind(
                    summary::kind_of(None, one.artifact_type.iter(), one.annotations.iter()),
                    one.artifact_type
                        .as_ref()
                        .map_or("", oci::MediaType::as_str),
                ),
            ),
        };
        found.push(ListedAttachment {
            digest: digest.to_string(),
            kind: kind.to_owned(),
        });
    })?;
    found.truncate(ATTACHMENTS_MAX);
    found.sort_by(|a, b| b.kind.cmp(&a.kind));
    Ok(found)
}

fn protections(reasons: &Reasons<'_>, tag: &Tag, digest: Digest) -> Result<TagState> {
    let mut state = TagState::default();
    let by_digest = reasons.sets_naming(&Reference::Digest(digest))?;
    for reason in reasons.of_tag(tag)?.into_iter().chain(by_digest) {
        match reason {
            Reason::Immutable { rule, .. } if state.immutable_by.is_empty() => {
                state.immutable_by = rule
            }
            Reason::Set { .. } => state.is_in_image_set = true,
            _ => {}
        }
    }
    Ok(state)
}

/// Returns the manifests whose scan results apply to a tag: the tagged manifest and, for an index, its platform
/// manifests.
fn scanned_images(
    view: &dyn MetadataView,
    name: &RepositoryName,
    listed: &ListedTag,
    digest: Digest,
) -> Result<Vec<Digest>> {
    if listed
        .image
        .as_ref()
        .is_some_and(|image| image.kind != "index")
    {
        return Ok(vec![digest]);
    }
    let closure = query::closure(
        view,
        name,
        [digest],
        query::Attachments::None,
        PLATFORMS_MAX,
    )?;
    Ok(closure
        .manifests
        .into_iter()
        .map(|(digest, ..)| digest)
        .collect())
}

impl States {
    pub(super) fn new(policies: Arc<Policies>) -> States {
        States {
            policies,
            verdicts: Cache::new(VERDICTS_MAX),
        }
    }

    /// Fills in the parts of each tag's status that need only metadata. Pass the result to `finish` to add the rest.
    pub(super) fn read(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        tags: &mut [ListedTag],
    ) -> Result<Pending> {
        let reasons = Reasons::of(view, name)?;
        let revision = resource::revision(view)?;
        let has_scans = !resource::list::<policy::ScanResults>(view, "", None, 1)?.is_empty();
        let mut rows = Vec::new();
        for listed in tags {
            let (tag, digest, mut sources) = (
                Tag::parse(&listed.name)?,
                Digest::parse(&listed.digest)?,
                DefaultHasher::new(),
            );
            let pulls = self.policies.pulls_with_platforms(view, name, digest)?;
            let mut state = TagState {
                // Take the highest count instead of the sum, because one pull of a tag requests both the index and a
                // platform manifest.
                pulls: pulls.iter().map(|pull| pull.count).max().unwrap_or(0),
                pulled_unix_ms: pulls
                    .iter()
                    .map(|pull| pull.unix_ms)
                    .max()
                    .filter(|ms| *ms > 0),
                attachments: attachments(view, name, &digest)?,
                ..protections(&reasons, &tag, digest)?
            };
            let images = if has_scans {
                scanned_images(view, name, listed, digest)?
            } else {
                Vec::new()
            };
            for image in images {
                if let Some(result) = scan::counts_of(view, name, &image)? {
                    result.revision.hash(&mut sources);
                    state.has_unsupported_os |= !result.body.unsupported_os.is_empty();
                    state.has_failed_scan |= !result.body.error.is_empty();
                    state.findings = state.findings.max(
                        (result.body.scanned_unix_ms > 0)
                            .then(|| scan::severity_counts(&result.body.counts)),
                    );
                }
            }
            if state.attachments.iter().any(|one| one.kind == "signature") {
                "present".clone_into(&mut state.signature);
            }
            (
                name,
                revision,
                tag.attachment().is_some(),
                &state.attachments,
            )
                .hash(&mut sources);
            listed.state = Some(state);
            rows.push((tag, digest, sources.finish()));
        }
        Ok(Pending {
            name: name.clone(),
            rules: Rules::load(view, name)?,
            expects_scans: scan::is_expected(view, name)?,
            rows,
        })
    }

    /// Checks each tag against the scan and signature rules, and adds the results to `tags`.
    pub(super) async fn finish(&self, pending: Pending, tags: &mut [ListedTag]) {
        let Pending {
            name,
            rules,
            rows,
            expects_scans,
        } = pending;
        let deadline = tokio::time::Instant::now() + RULES_TIMEOUT;
        let states = tags.iter_mut().flat_map(|listed| &mut listed.state);
        for ((tag, digest, _), state) in rows.iter().zip(states).filter(|_| expects_scans) {
            if state.findings.is_none() && !state.has_failed_scan && tag.attachment().is_none() {
                let is_waiting = Box::pin(self.policies.awaits_scan(&name, *digest));
                state.is_scan_waiting = matches!(
                    tokio::time::timeout_at(deadline, is_waiting).await,
                    Ok(Ok(true))
                );
            }
        }
        if !rules.have_effect() {
            return;
        }
        for ((tag, digest, sources), state) in rows
            .into_iter()
            .zip(tags.iter_mut().flat_map(|listed| &mut listed.state))
        {
            let known = self
                .verdicts
                .get(&(digest, sources))
                .filter(|(_, at)| at.age() < VERDICT_MAX_AGE);
            let (refusal, is_verified) = if let Some((verdict, _)) = known {
                verdict
            } else if tokio::time::Instant::now() < deadline
                && let Ok(Ok(verdict)) = tokio::time::timeout_at(
                    deadline,
                    Box::pin(
                        self.policies
                            .evaluate(&rules, &name, &Reference::Tag(tag), digest),
                    ),
                )
                .await
            {
                self.verdicts
                    .insert((digest, sources), (verdict.clone(), runtime::now()));
                verdict
            } else {
                state.is_unchecked = true;
                continue;
            };
            state.refusal = refusal.unwrap_or_default();
            match is_verified {
                Some(true) => "verified".clone_into(&mut state.signature),
                Some(false) if !state.signature.is_empty() => {
                    "untrusted".clone_into(&mut state.signature)
                }
                _ => {}
            }
        }
    }
}
