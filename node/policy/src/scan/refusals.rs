//! Writes an event when a scan rule starts to refuse pulls of tags, either because of a new scan result or because the
//! allowance for a vulnerability has expired.
//!
//! Each event is written before the scan result or the job's progress is stored. A leader change can therefore duplicate
//! an event, but cannot lose it.

use std::sync::Arc;
use std::time::Duration;

use metadata::apply::SCANNER;
use metadata::command::{Command, RecordEvent};
use metadata::event::SCAN_REFUSAL;
use metadata::feature_level::{self, REFUSAL_EVENTS_LEVEL};
use metadata::ids::LogIndex;
use metadata::log;
use metadata::pattern::RepositoryPattern;
use metadata::policy::repositories_with;
use metadata::query::{self, browse};
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::resource::{ScanExpiry, ScanResult};
use registry::content::Result;
use runtime::{Job, Shutdown};

use super::results::own_result;
use super::{DAY_MS, Read, Scans, objection, result};
use crate::{Policies, Rules};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of tags that one event names.
const TAGS_MAX: usize = 20;
/// When the allowance for a vulnerability expires, at most this many images in one repository get their own event. One
/// further event gives the total number of images. This limit keeps an expired allowance from pushing all other events
/// out of the audit log.
const IMAGES_MAX: usize = 100;
const PAGE: usize = 1000;

metadata::plain_kind! {
    Expiry(ScanExpiry) = "scan-expiry", const IS_BOOKKEEPING: bool = true;
}

/// The state that the job which looks for expired allowances keeps between runs. With this state, most runs need not
/// read the rules.
#[derive(Clone, Copy)]
pub(super) struct LastCheck {
    rules_revision: LogIndex,
    unix_ms: u64,
    next_expiry_ms: u64,
}

/// Returns the reason why the rules refuse an image with this result at the given time.
fn reason(rules: &Rules, result: &ScanResult, now_ms: u64) -> Option<String> {
    rules.scans.iter().find_map(|rule| {
        let objection = objection(&rule.body, result, now_ms)?;
        Some(format!(
            "the scan rule {} blocks the image: {objection}",
            rule.name
        ))
    })
}

/// Checks why the rules refuse an image. Returns true if the only reason is that its scan result has expired since the
/// last scan attempt, which happens when rescans keep failing. No job runs at the moment when a result expires, so the
/// next failed attempt writes the event.
fn has_lapsed(rules: &Rules, old: &ScanResult, now_ms: u64) -> bool {
    let without_failure = || ScanResult {
        error: String::new(),
        ..old.clone()
    };
    !old.error.is_empty()
        && reason(rules, old, old.attempted_unix_ms).is_none()
        && reason(rules, &without_failure(), now_ms).is_none()
}

fn ordinary_tags(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
) -> Read<Vec<Tag>> {
    let mut tags = browse::tags_of(view, name, digest, usize::MAX)?;
    tags.retain(|tag| tag.attachment().is_none());
    Ok(tags)
}

/// Returns the image and the indexes that contain it, each with its tags. Manifests without tags are left out.
fn tagged_above(
    view: &dyn MetadataView,
    name: &RepositoryName,
    image: Digest,
) -> Read<Vec<(Digest, Vec<Tag>)>> {
    let mut found = Vec::new();
    for digest in std::iter::once(image).chain(query::indexes_above(view, name, [image])?) {
        let tags = ordinary_tags(view, name, &digest)?;
        found.extend((!tags.is_empty()).then_some((digest, tags)));
    }
    Ok(found)
}

impl Policies {
    fn records_refusals(&self) -> Result<bool> {
        self.local
            .look(|view| feature_level::is_active(view, REFUSAL_EVENTS_LEVEL))
    }

    async fn record_refusal(
        &self,
        name: &RepositoryName,
        image: Option<(Digest, &[Tag])>,
        mut detail: String,
    ) -> Result<()> {
        let tags = image.map_or(&[][..], |(_, tags)| tags);
        if tags.len() > TAGS_MAX {
            detail += &format!("; {} tags in all", tags.len());
        }
        let event = RecordEvent {
            action: SCAN_REFUSAL.to_owned(),
            target: name.to_string(),
            detail,
            digest: image
                .map(|(digest, _)| digest.to_string())
                .unwrap_or_default(),
            tags: tags.iter().take(TAGS_MAX).map(Tag::to_string).collect(),
        };
        let local = self.local.acting_as(SCANNER.to_owned());
        local.propose(Command::RecordEvent(event)).await.map(drop)
    }

    /// Writes an event for each tagged image that can no longer be pulled because of the scan result `new`. Call this
    /// method before storing that result. If the scan succeeded, events are also written for the other repositories
    /// that use the same result.
    pub(super) async fn announce_result(
        &self,
        scanned_in: &RepositoryName,
        image: Digest,
        new: &ScanResult,
    ) -> Result<()> {
        let may_refuse = !new.findings.is_empty() || new.omitted.is_some() || !new.error.is_empty();
        if !may_refuse || !self.records_refusals()? {
            return Ok(());
        }
        let now_ms = self.clock.unix_ms();
        let holders = self
            .local
            .look(|view| repositories_with(view, &image, scanned_in))?;
        for name in &holders {
            let rules = self.rules(name)?;
            let Some(cause) = reason(&rules, new, now_ms) else {
                continue;
            };
            let old = self.local.look(|view| {
                let uses_it = name == scanned_in
                    || (new.error.is_empty() && own_result(view, name, &image)?.is_none());
                uses_it.then(|| result(view, name, &image)).transpose()
            })?;
            let Some(old) = old else {
                continue;
            };
            let is_refused = reason(&rules, &old, now_ms).is_some();
            if is_refused && !has_lapsed(&rules, &old, now_ms) {
                continue;
            }
            for (digest, tags) in self.local.look(|view| tagged_above(view, name, image))? {
                // Skip the event if the tags are already refused because of another platform, a block or a signature
                // rule. If that check fails, write the event anyway, because a needless event does less harm than a
                // missing event.
                let refusal = self
                    .refusal_of(name, &Reference::Digest(digest), digest)
                    .await;
                if is_refused || !matches!(refusal, Ok(Some(_))) {
                    self.record_refusal(name, Some((digest, &tags)), cause.clone())
                        .await?;
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn announce_expiries_forever(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(
            &work,
            "scan-allowances",
            "check for expired allowances",
            EXPIRY_INTERVAL,
        )
        .on_leader(log::leading(&self.local.log));
        let mut last = None;
        loop {
            job.run(self.announce_expiries(&mut last)).await;
        }
    }

    /// Writes the events for the allowances that have expired since this job last ran, whether it ran on this leader or
    /// on an earlier leader.
    pub(super) async fn announce_expiries(&self, last: &mut Option<LastCheck>) -> Result<()> {
        let (revision, now_ms) = (self.local.look(resource::revision)?, self.clock.unix_ms());
        if let Some(last) = last
            && last.rules_revision == revision
            && now_ms < last.next_expiry_ms
        {
            last.unix_ms = now_ms;
            return Ok(());
        } else if !self.records_refusals()? {
            return Ok(());
        }
        let handled = self
            .local
            .look(|view| resource::get::<Expiry>(view, SINGLETON))?;
        // Ignore a stored time that is in the future, because it comes from a wrong clock.
        let handled_ms = handled
            .map(|stored| stored.body.handled_unix_ms)
            .filter(|ms| *ms <= now_ms);
        let since_ms = handled_ms.max(last.map(|last| last.unix_ms));
        let since_ms = since_ms.unwrap_or(now_ms.saturating_sub(DAY_MS));
        let rules = self
            .local
            .scan(|view| resource::list::<Scans>(view, "", None, usize::MAX))
            .await?;
        let (mut patterns, mut first_ms, mut next_ms) = (Vec::new(), now_ms, u64::MAX);
        for rule in rules.iter().filter(|rule| rule.body.block.is_some()) {
            let ends = || rule.body.allowed.iter().map(|one| one.until_unix_ms);
            next_ms = ends().filter(|ms| *ms > now_ms).fold(next_ms, u64::min);
            if let Some(end_ms) = ends().filter(|ms| since_ms < *ms && *ms <= now_ms).min() {
                first_ms = first_ms.min(end_ms);
                patterns.extend(RepositoryPattern::parse(&rule.name));
            }
        }
        if !patterns.is_empty() {
            let names = move |view: &dyn MetadataView| {
                query::matching_repositories(view, &patterns, None, usize::MAX)
            };
            for name in self.local.scan(names).await? {
                self.announce_expired_in(&name, [first_ms - 1, now_ms])
                    .await?;
            }
            let progress = ScanExpiry {
                handled_unix_ms: now_ms,
            };
            drop(
                self.local
                    .propose(resource::put::<Expiry>(SINGLETON, progress, None)?)
                    .await?,
            );
        }
        *last = Some(LastCheck {
            rules_revision: revision,
            unix_ms: now_ms,
            next_expiry_ms: next_ms,
        });
        Ok(())
    }

    async fn announce_expired_in(&self, name: &RepositoryName, times: [u64; 2]) -> Result<()> {
        let (rules, mut after, mut count) = (self.rules(name)?, None, 0);
        loop {
            let page = self
                .local
                .look(|view| browse::manifests(view, name, after.as_ref(), PAGE))?;
            for digest in &page {
                let tags = self.local.look(|view| ordinary_tags(view, name, digest))?;
                if !tags.is_empty()
                    && let Some(cause) = self.newly_refused(&rules, name, *digest, times).await?
                {
                    count += 1;
                    if count <= IMAGES_MAX {
                        self.record_refusal(name, Some((*digest, &tags)), cause)
                            .await?;
                    }
                }
                tokio::task::coop::consume_budget().await;
            }
            after = page.last().copied();
            if page.len() < PAGE {
                break;
            }
        }
        if count > IMAGES_MAX {
            let detail = format!(
                "an allowance has expired, so the scan rules now block {count} tagged images in total"
            );
            self.record_refusal(name, None, detail).await?;
        }
        Ok(())
    }

    /// Returns the reason why the scan rules refuse an image now, if they allowed all its platforms at `since_ms`.
    async fn newly_refused(
        &self,
        rules: &Rules,
        name: &RepositoryName,
        digest: Digest,
        [since_ms, now_ms]: [u64; 2],
    ) -> Result<Option<String>> {
        let mut cause = None;
        for image in self.images(name, digest).await? {
            let stored = self.local.look(|view| result(view, name, &image))?;
            if reason(rules, &stored, since_ms).is_some() {
                return Ok(None);
            }
            cause = cause.or_else(|| reason(rules, &stored, now_ms));
        }
        Ok(cause.map(|cause| format!("an allowance has expired, so {cause}")))
    }
}
