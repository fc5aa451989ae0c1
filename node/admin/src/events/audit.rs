//! Lists and verifies the audit log, sets its retention, and records actions that do not go through the Raft log.

mod search;
mod segments;

use metadata::command::{Command, RecordEvent};
use metadata::event::{self, ChainFault, Event, EventChain, EventRetention};
use metadata::resource::{self, Invalid, SINGLETON};
use metadata::view::MetadataView;
use oci::glob_matches;

use self::search::Search;
pub(crate) use self::segments::Segments;
use self::segments::Summary;
use crate::{Admin, AdminError, Principal, Result, blocking, names};

const PAGE_MAX: usize = 1000;
/// The maximum number of events that are scanned for one page, even if few of them match the filter.
const SCANNED_MAX: u64 = 100_000;

/// Selects the events to list. In a pattern, `*` matches any characters. An empty pattern matches everything.
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    /// Comma-separated patterns for the principal that performed the action. A pattern may leave out the kind, as in `ann`.
    pub principal: String,
    /// A pattern for the action, such as `tag.delete`.
    pub action: String,
    /// A pattern for the object that the action affected.
    pub target: String,
    /// The time of the oldest events to include, in Unix milliseconds.
    pub since_unix_ms: u64,
    /// If set, only events before this time are included.
    pub until_unix_ms: Option<u64>,
    /// If true, omits the events `blob.push`, of which each pushed image has several.
    pub hides_blob_pushes: bool,
    /// If true, omits the events that the vulnerability scanner causes by storing its reports.
    pub hides_scanner: bool,
}

impl EventFilter {
    pub(crate) fn matches(&self, view: &dyn MetadataView, event: &Event) -> bool {
        self.matches_origin(event)
            && matches(&self.target, &event.target)
            && (self.action.is_empty() || event::has_action(view, event, &self.action))
    }

    /// Returns true if the event's principal and time match the filter.
    fn matches_origin(&self, event: &Event) -> bool {
        event.unix_ms >= self.since_unix_ms
            && self.until_unix_ms.is_none_or(|until| event.unix_ms < until)
            && !self.hides_action(&event.action)
            && self.matches_actor(&event.principal, event.action == event::SCAN_REFUSAL)
    }

    fn hides_action(&self, action: &str) -> bool {
        self.hides_blob_pushes && action == "blob.push"
    }

    fn matches_actor(&self, principal: &str, is_scan_refusal: bool) -> bool {
        let is_hidden = self.hides_scanner && principal == metadata::apply::SCANNER;
        names::is_actor(&self.principal, principal) && (is_scan_refusal || !is_hidden)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    pattern.is_empty() || glob_matches(pattern, text)
}

/// Returns the repository name or pattern that the event belongs to. The owners of these repositories may read the
/// event. Returns an empty string if only administrators may read the event.
fn scope(event: &Event) -> &str {
    match event.action.split('.').next().unwrap_or_default() {
        "blob" | "manifest" | "tag" | "description" | "readme" | "immutable" | "retention"
        | "scan" | "signature" | "quota" | "block" => metadata::policy::patterns(&event.target).0,
        "grant" => event.target.rsplit(':').next().unwrap_or_default(),
        _ => &event.team,
    }
}

/// One page of audit events, newest first.
#[derive(Clone, Debug, Default)]
pub struct EventPage {
    /// The matching events. The list can be empty even if more pages follow.
    pub events: Vec<Event>,
    /// The sequence number to pass as `before` for the next page, or `None` on the last page.
    pub next: Option<u64>,
    /// Notes to show to the caller if their permissions limit the list. Empty otherwise.
    pub notes: Vec<String>,
}

/// The result of verifying one node's events.
#[derive(Clone, Debug)]
pub struct Verified {
    /// The start and the end of the hash chain of events.
    pub chain: EventChain,
    /// The first fault found in the hash chain, or `None` if the chain is intact.
    pub fault: Option<ChainFault>,
}

/// Says where to look for an action that the audit log does not record.
fn unrecorded(action: &str) -> Option<String> {
    let place = if action.contains("pull") {
        "`clusterctl explain IMAGE` shows who last pulled an image, and each node's access log shows every pull"
    } else if action.contains("login") {
        "`clusterctl user list` shows each user's last login, and `clusterctl requests` shows administrators the \
         refused logins"
    } else {
        return None;
    };
    Some(format!("the audit log records only changes; {place}"))
}

impl Admin {
    /// Returns a filter for the events between two times that a person has typed. An empty time sets no limit.
    pub fn events_between(&self, from: &str, until: &str) -> Result<EventFilter> {
        let read = |text: &str, parse: fn(&str, u64) -> Option<u64>| {
            let invalid = || {
                Invalid(format!(
                    "invalid time {text:?}: use a date such as 2026-12-24, or a time such as 2026-12-24T18:00:00Z"
                ))
            };
            (!text.trim().is_empty())
                .then(|| parse(text, self.now_ms()).ok_or_else(invalid))
                .transpose()
        };
        Ok(EventFilter {
            since_unix_ms: read(from, input::moment)?.unwrap_or(0),
            until_unix_ms: read(until, input::end_of)?,
            ..EventFilter::default()
        })
    }

    /// Returns up to `limit` matching events whose sequence number is lower than `before`, newest first.
    #[crate::boxed]
    pub async fn events(
        &self,
        principal: &Principal,
        filter: &EventFilter,
        before: Option<u64>,
        limit: usize,
    ) -> Result<EventPage> {
        let authority = principal.visibility()?;
        if (filter.until_unix_ms).is_some_and(|until| until < filter.since_unix_ms) {
            return Err(Invalid("the period ends before it starts".to_owned()).into());
        }
        self.read_unchecked(|_| Ok(())).await?;
        let (admin, filter, segments) = (self.clone(), filter.clone(), self.segments.clone());
        let search = move |view: &dyn MetadataView| {
            let chain = event::chain(view)?;
            let before = before.unwrap_or(u64::MAX).min(chain.last + 1);
            let (mut page, search) = (EventPage::default(), Search::new(view, &filter)?);
            let may_match = |summary: &Summary| {
                search.may_find(summary) && summary.scopes.iter().any(|one| authority.owns(one))
            };
            let recent = segments.before(view, before, may_match)?;
            for (scanned, event) in (0..).zip(recent.chain(event::kept::before(view, before)?)) {
                let mut event = event?;
                if !authority.is_admin() {
                    event::hide_source(&mut event);
                }
                if page.events.len() >= limit.clamp(1, PAGE_MAX) || scanned >= SCANNED_MAX {
                    page.next = Some(event.sequence + 1);
                    break;
                }
                page.events.extend(
                    Some(event)
                        .filter(|event| search.finds(view, event) && authority.owns(scope(event))),
                );
            }
            if page.next.is_none() && chain.removed > 0 {
                let oldest = event::get(view, chain.removed + 1)?;
                if oldest.is_none_or(|oldest| oldest.unix_ms >= filter.since_unix_ms) {
                    let note =
                        "older events may match, but the audit log's retention has removed them";
                    page.notes.push(note.to_owned());
                }
            }
            if page.next.is_none() && page.events.is_empty() {
                page.notes.extend(unrecorded(&filter.action));
            }
            if !authority.is_admin() {
                let note = "only the events of the repositories that you own were searched";
                page.notes.push(note.to_owned());
            }
            Ok(page)
        };
        blocking(move || admin.look(search)).await
    }

    /// Verifies this node's audit log by recomputing its hash chain.
    ///
    /// `anchor` is the sequence number and hash of an event that the caller saved earlier. If the whole chain was
    /// rewritten, it no longer matches the anchor, so the rewrite is detected.
    #[crate::boxed]
    pub async fn verify_events(
        &self,
        principal: &Principal,
        anchor: Option<(u64, Vec<u8>)>,
    ) -> Result<Verified> {
        self.read(principal, |_| Ok(())).await?;
        let admin = self.clone();
        blocking(move || admin.look(|view| verify(view, anchor))).await
    }

    /// Updates the audit log's retention limits and returns the result. A limit that is `None` stays unchanged.
    #[crate::boxed]
    pub async fn event_retention(
        &self,
        principal: &Principal,
        max_events: Option<u64>,
        max_age_ms: Option<u64>,
    ) -> Result<EventRetention> {
        let mut wanted = EventRetention::default();
        self.change(principal, |view| {
            let current = event::retention(view)?;
            wanted.max_events = max_events.unwrap_or(current.max_events);
            wanted.max_age_ms = max_age_ms.unwrap_or(current.max_age_ms);
            let put = resource::put::<EventRetention>(SINGLETON, wanted, None)?;
            Ok(Vec::from_iter((wanted != current).then_some(put)).into())
        })
        .await?;
        Ok(wanted)
    }

    /// Records an audit event for an action that did not go through the Raft log. The action has already happened and
    /// cannot be undone, so a failure to record it is only logged.
    pub async fn record(
        &self,
        principal: &Principal,
        action: &str,
        target: impl ToString,
        detail: &str,
    ) {
        let event = RecordEvent {
            action: action.to_owned(),
            target: target.to_string(),
            detail: detail.to_owned(),
            ..RecordEvent::default()
        };
        let (admin, name) = (self.clone(), principal.name().to_owned());
        let recorded =
            self.tracked(async move { admin.propose(Command::RecordEvent(event), &name).await });
        match recorded.await {
            // Below feature level 3 there is no audit log.
            Ok(_) | Err(AdminError::Precondition(_)) => {}
            Err(error) => tracing::warn!(%error, action, "failed to record an audit event"),
        }
    }
}

fn verify(view: &dyn MetadataView, anchor: Option<(u64, Vec<u8>)>) -> Result<Verified> {
    let (chain, mut fault) = (event::chain(view)?, event::verify(view)?);
    if let (Some((sequence, hash)), None) = (anchor, fault) {
        if sequence < chain.removed {
            return Err(AdminError::Precondition(format!(
                "retention has removed event {sequence} from the audit log; use a newer anchor"
            )));
        }
        let stored = event::get(view, sequence)?.map(|event| event.hash);
        fault = match stored
            .or_else(|| (sequence == chain.removed).then(|| chain.removed_hash.clone()))
        {
            None => Some(ChainFault::Missing(sequence)),
            Some(stored) => (stored != hash).then_some(ChainFault::Altered(sequence)),
        };
    }
    Ok(Verified { chain, fault })
}
