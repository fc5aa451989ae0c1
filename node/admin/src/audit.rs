//! The audit log: listing, verifying, retention, and actions that no command records.

mod search;

use metadata::command::{Command, RecordEvent};
use metadata::event::{self, ChainFault, Event, EventChain, EventRetention};
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView;
use oci::glob_matches;

use self::search::Search;
use crate::{Admin, AdminError, Principal, Result, blocking};

const PAGE_MAX: usize = 1000;
/// Events that one page looks at, however few match.
const SCANNED_MAX: u64 = 100_000;

/// Which events to list. `*` matches any characters, and an empty pattern everything.
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    /// Who did it.
    pub principal: String,
    /// What was done.
    pub action: String,
    /// To what.
    pub target: String,
    /// Not before this time, in Unix milliseconds.
    pub since_unix_ms: u64,
    /// Leave out the reports that the scanner stores.
    pub hides_scanner: bool,
}

impl EventFilter {
    pub(crate) fn matches(&self, event: &Event) -> bool {
        self.matches_origin(event)
            && matches(&self.action, &event.action)
            && matches(&self.target, &event.target)
    }

    /// Who and when.
    fn matches_origin(&self, event: &Event) -> bool {
        matches(&self.principal, &event.principal)
            && event.unix_ms >= self.since_unix_ms
            && !(self.hides_scanner && event.principal == metadata::apply::SCANNER)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    pattern.is_empty() || glob_matches(pattern, text)
}

/// The repository or pattern whose owners may read an event; empty if only administrators may.
fn scope(event: &Event) -> &str {
    match event.action.split('.').next().unwrap_or_default() {
        "blob" | "manifest" | "tag" | "description" | "immutable" | "retention" | "scan"
        | "signature" | "quota" => metadata::policy::patterns(&event.target).0,
        "grant" => event.target.rsplit(':').next().unwrap_or_default(),
        _ => &event.team,
    }
}

/// Events, newest first.
#[derive(Clone, Debug, Default)]
pub struct EventPage {
    /// May be empty although more follow.
    pub events: Vec<Event>,
    /// Where the next page starts.
    pub next: Option<u64>,
}

/// The result of verifying one node's events.
#[derive(Clone, Debug)]
pub struct Verified {
    /// Both ends of the chain.
    pub chain: EventChain,
    /// The first fault.
    pub fault: Option<ChainFault>,
}

impl Admin {
    /// Up to `limit` events before the sequence `before`.
    #[crate::boxed]
    pub async fn events(
        &self,
        principal: &Principal,
        filter: &EventFilter,
        before: Option<u64>,
        limit: usize,
    ) -> Result<EventPage> {
        let authority = principal.authority()?;
        self.read_unchecked(|_| Ok(())).await?;
        let (admin, filter) = (self.clone(), filter.clone());
        let search = move |view: &dyn MetadataView| {
            let chain = event::chain(view)?;
            let before = before.unwrap_or(u64::MAX).min(chain.last + 1);
            let recent = (chain.removed + 1..before)
                .rev()
                .filter_map(|sequence| event::get(view, sequence).transpose());
            let (mut page, search) = (EventPage::default(), Search::new(view, &filter)?);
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
                    Some(event).filter(|event| search.finds(event) && authority.owns(scope(event))),
                );
            }
            Ok(page)
        };
        blocking(move || admin.look(search)).await
    }

    /// Recomputes this node's chain. `anchor` is the sequence and hash of an event as somebody noted them earlier: it
    /// exposes a chain that was rewritten as a whole.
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

    /// Changes the given limits, and returns both.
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

    /// Records an action that was done outside the log. It cannot be undone, so a failure is only logged.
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
                "retention has removed event {sequence}; use a newer anchor"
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
