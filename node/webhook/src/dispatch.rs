//! Runs one delivery task for each webhook while this node is the leader.

use std::sync::Arc;
use std::time::Duration;

use access::vault::Vault;
use metadata::event;
use metadata::log::{self, LogError, MetadataLog};
use metadata::query;
use metadata::resource::{self, Invalid, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource::{Webhook, WebhookDelivery, WebhookProgress};
use runtime::Age as _;
use runtime::{Clock, Job, Shutdown};
use tokio::time::Instant;

use crate::backlog::Backlog;
use crate::endpoint::{DeliveryError, Endpoint};
use crate::envelope::{Format, Message, Source};
use crate::hosts::AllowedHosts;
use crate::kinds::{self, Progress, Webhooks};

/// The delivery cursor is committed after `BATCH_EVENTS` events or after `BATCH_TIME`. This limits how many events a
/// new leader delivers twice.
const BATCH_EVENTS: usize = 100;
const BATCH_TIME: Duration = Duration::from_secs(2);
/// The pause between batches. It lets events accumulate, so that a busy registry does not commit the cursor after every
/// event.
const PAUSE: Duration = Duration::from_millis(100);
/// The time between two chat messages. Slack accepts about one a second.
const CHAT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_WAIT: Duration = Duration::from_secs(10);
const DELIVERIES_KEPT: usize = 20;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Delivery(#[from] DeliveryError),
    #[error(transparent)]
    View(#[from] ViewError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// Delivers the cluster's events to the webhooks.
#[derive(Clone)]
pub struct Dispatcher {
    /// The replicated log, which gives access to the webhook definitions and the events.
    pub log: Arc<dyn MetadataLog>,
    /// The encrypted store for the webhooks' URLs, headers and signing keys.
    pub vault: Vault,
    /// Scheme and host of the registry, for the URLs in events.
    pub origin: String,
}

impl Dispatcher {
    /// Starts the delivery tasks, which run until `work` shuts down.
    pub fn start(self, work: &Shutdown) {
        let log = self.log.clone();
        // When a webhook changes, its worker is restarted, which resets its retry backoff.
        let wanted = move || resource::while_leading::<Webhooks>(&*log);
        let tasks = work.clone();
        let run = move |webhook| {
            Worker {
                dispatcher: self.clone(),
                webhook,
                endpoint: None,
                backlog: Backlog::default(),
                quiet_until: Instant::now(),
                clock: tasks.clock().clone(),
            }
            .run(tasks.clone())
        };
        runtime::try_supervise(work, "watch-webhooks", wanted, run);
    }
}

struct Worker {
    dispatcher: Dispatcher,
    webhook: Stored<Webhook>,
    endpoint: Option<Endpoint>,
    backlog: Backlog,
    /// No message is sent before this time.
    quiet_until: Instant,
    clock: Clock,
}

/// The messages to deliver in one step of a worker.
struct Batch {
    stored: Stored<WebhookProgress>,
    /// The webhook's delivery progress. Its cursor already skips the events that were dropped because of the backlog
    /// limit or event retention.
    progress: WebhookProgress,
    messages: Vec<Message>,
    /// The cursor's value once all messages have been delivered.
    end: u64,
}

impl Worker {
    async fn run(mut self, work: Shutdown) {
        let mut job = Job::new(
            &work,
            format!("webhook:{}", self.webhook.name),
            "deliver an event",
            PAUSE,
        )
        .advisory(!self.webhook.body.team.is_empty())
        .on_leader(log::leading_original(&self.dispatcher.log));
        loop {
            tokio::time::sleep_until(self.quiet_until).await;
            job.run(self.step()).await;
        }
    }

    async fn step(&mut self) -> Result<(), StepError> {
        let log = self.dispatcher.log.clone();
        let format = Format::parse(&self.webhook.body.format)?;
        let Some(Batch {
            stored,
            mut progress,
            messages,
            end,
        }) = self.batch(format).await?
        else {
            return Ok(());
        };
        if end == stored.body.cursor && progress.failures == 0 {
            event::wait(&*log, end, runtime::now() + IDLE_WAIT).await;
            return Ok(());
        }
        let webhook = &self.webhook.body;
        let outcome = if messages.is_empty()
            || log::read(&*log, |view| AllowedHosts::allow_delivery(view, webhook))?
        {
            self.deliver(&messages, format, end, &mut progress).await
        } else {
            Err(DeliveryError::HostNotAllowed)
        };
        // A webhook with nothing left to deliver no longer counts as failing.
        (progress.failures, progress.last_error) = match &outcome {
            Ok(()) => (0, String::new()),
            Err(error) => (progress.failures + 1, error.to_string()),
        };
        progress.waiting = self.backlog.after(progress.cursor).len() as u64;
        progress.counted_through = self.backlog.checked_through();
        // If the write is rejected, another leader has updated the progress first. The next step reads that progress.
        let put = resource::put::<Progress>(&stored.name, progress, Some(stored.revision))?;
        log.propose(put, "", runtime::now() + COMMIT_TIMEOUT)
            .await?;
        Ok(outcome?)
    }

    /// Returns the next batch to deliver. Returns `None` if the webhook is paused, or was replaced or removed, which
    /// this worker may see because it is not stopped immediately after such a change.
    async fn batch(&mut self, format: Format) -> Result<Option<Batch>, ViewError> {
        let log = self.dispatcher.log.clone();
        let Some(stored) = log::read(&*log, |view| self.progress(view))? else {
            return Ok(None);
        };
        let mut progress = stored.body.clone();
        loop {
            let read = log::read(&*log, |view| {
                let is_complete = self
                    .backlog
                    .update(view, &self.webhook.body, &mut progress)?;
                is_complete
                    .then(|| self.messages(view, format, progress.cursor))
                    .transpose()
            });
            if let Some(messages) = read? {
                let following = self.backlog.after(progress.cursor).nth(BATCH_EVENTS);
                return Ok(Some(Batch {
                    stored,
                    progress,
                    messages,
                    end: following.map_or(self.backlog.checked_through(), |next| next - 1),
                }));
            }
            tokio::task::yield_now().await;
        }
    }

    fn progress(
        &self,
        view: &dyn MetadataView,
    ) -> Result<Option<Stored<WebhookProgress>>, ViewError> {
        let current = resource::get::<Webhooks>(view, &self.webhook.name)?;
        if current.is_none_or(|current| current.revision != self.webhook.revision)
            || kinds::is_paused(view, &self.webhook.name)?
        {
            return Ok(None);
        }
        resource::get::<Progress>(view, &self.webhook.name)
    }

    fn messages(
        &self,
        view: &dyn MetadataView,
        format: Format,
        cursor: u64,
    ) -> Result<Vec<Message>, ViewError> {
        let mut events = Vec::new();
        for sequence in self.backlog.after(cursor).take(BATCH_EVENTS) {
            events.extend(event::get(view, sequence)?);
        }
        if !self.webhook.body.team.is_empty() {
            events.iter_mut().for_each(event::hide_source);
        }
        let cluster_id = query::cluster(view)?
            .map(|cluster| cluster.cluster_id)
            .unwrap_or_default();
        let source = Source {
            cluster_id: &cluster_id,
            origin: &self.dispatcher.origin,
        };
        events
            .iter()
            .map(|event| format.message(view, &source, event))
            .collect()
    }

    async fn deliver(
        &mut self,
        messages: &[Message],
        format: Format,
        end: u64,
        progress: &mut WebhookProgress,
    ) -> Result<(), DeliveryError> {
        let started = runtime::now();
        for message in messages {
            progress.cursor = message.sequence - 1;
            if started.age() > BATCH_TIME {
                return Ok(());
            }
            if self.quiet_until > Instant::now() {
                tokio::time::sleep_until(self.quiet_until).await;
            }
            let now_ms = self.clock.unix_ms();
            let posted = self.endpoint()?.post(message, now_ms).await;
            match &posted {
                Err(DeliveryError::RetryAfter(_, pause)) => {
                    self.quiet_until = Instant::now() + *pause
                }
                _ if matches!(format, Format::Slack) => {
                    self.quiet_until = Instant::now() + CHAT_INTERVAL
                }
                _ => {}
            }
            let status = posted
                .as_ref()
                .map_or_else(DeliveryError::status, |status| Some(*status));
            let delivery = WebhookDelivery {
                unix_ms: now_ms,
                status: status.map_or(0, |status| status.as_u16().into()),
                sequence: message.sequence,
            };
            progress.deliveries.truncate(DELIVERIES_KEPT - 1);
            progress.deliveries.insert(0, delivery);
            posted?;
            progress.delivered += 1;
            progress.failures = 0;
            progress.last_success_unix_ms = Some(self.clock.unix_ms());
        }
        progress.cursor = end;
        Ok(())
    }

    fn endpoint(&mut self) -> Result<&Endpoint, DeliveryError> {
        match &mut self.endpoint {
            Some(endpoint) => Ok(endpoint),
            none => Ok(none.insert(Endpoint::of(&self.webhook, &self.dispatcher.vault)?)),
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests spawn tasks")]
mod tests;
