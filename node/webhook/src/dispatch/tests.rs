//! Cursors: what each step sends to a receiver on loopback, and where the next one continues.

use std::sync::Mutex;

use fixture::{Fixture, START_UNIX_MS};
use metadata::log::LogError;
use prost::Message as _;
use proto::admin::AddWebhookRequest;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

#[derive(Default)]
struct Receiver {
    /// The tag that it responds to with 503.
    refused: &'static str,
    /// The tag and the timestamp of each event that it accepted.
    accepted: Vec<(String, u64)>,
}

async fn receive(listener: TcpListener, receiver: Arc<Mutex<Receiver>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
        let number = |name| {
            head.lines()
                .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
                .unwrap()
        };
        let mut body = vec![0; number("content-length: ").try_into().unwrap()];
        stream.read_exact(&mut body).await.unwrap();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let tag = body["events"][0]["target"]["tag"].as_str().unwrap();
        let status = if tag == receiver.lock().unwrap().refused {
            503
        } else {
            let post = (tag.to_owned(), number("webhook-timestamp: "));
            receiver.lock().unwrap().accepted.push(post);
            204
        };
        let response = format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

struct Hooked {
    fixture: Fixture,
    url: String,
    receiver: Arc<Mutex<Receiver>>,
}

impl Hooked {
    async fn new() -> Hooked {
        let (fixture, receiver) = (Fixture::default(), Arc::<Mutex<Receiver>>::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(receive(listener, receiver.clone()));
        let secret = crate::new_secret(&url, &[]).unwrap().encode_to_vec();
        let put = fixture
            .vault
            .put_command(&crate::secret_name("cd"), &secret, None);
        fixture.images.apply(put.unwrap());
        let progress = resource::put::<Progress>("cd", WebhookProgress::default(), None);
        fixture.images.apply(progress.unwrap());
        Hooked {
            fixture,
            url,
            receiver,
        }
    }

    /// Adds or replaces the webhook, and returns its worker.
    fn define(&self, max_backlog: u64) -> Worker {
        let request = AddWebhookRequest {
            url: self.url.clone(),
            max_backlog,
            ..AddWebhookRequest::default()
        };
        let put = resource::put::<Webhooks>("cd", kinds::definition(&request).unwrap(), None);
        self.fixture.images.apply(put.unwrap());
        self.worker()
    }

    /// As a new leader starts one.
    fn worker(&self) -> Worker {
        let stored = resource::get::<Webhooks>(&self.fixture.images.log.snapshot(), "cd");
        Worker {
            dispatcher: Dispatcher {
                log: self.fixture.log(),
                vault: self.fixture.vault.clone(),
                origin: String::new(),
            },
            webhook: stored.unwrap().unwrap(),
            endpoint: None,
            backlog: Backlog::default(),
            quiet_until: Instant::now(),
            clock: self.fixture.work.clock().clone(),
        }
    }

    fn push(&self, tags: &str) {
        tags.split(' ').for_each(|tag| self.fixture.push(tag));
    }

    fn received(&self) -> String {
        let accepted = &self.receiver.lock().unwrap().accepted;
        Vec::from_iter(accepted.iter().map(|(tag, _)| tag.as_str())).join(" ")
    }

    fn progress(&self) -> WebhookProgress {
        let stored = resource::get::<Progress>(&self.fixture.images.log.snapshot(), "cd");
        stored.unwrap().unwrap().body
    }

    /// A step ends early on a slow machine.
    async fn steps(&self, worker: &mut Worker) -> Result<(), StepError> {
        let last = event::chain(&self.fixture.images.log.snapshot())
            .unwrap()
            .last;
        while self.progress().cursor < last {
            worker.step().await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn the_next_leader_continues_at_the_event_that_failed() {
    let hooked = Hooked::new().await;
    let mut first = hooked.define(0);
    hooked.push("a b c");
    hooked.receiver.lock().unwrap().refused = "b";
    assert!(hooked.steps(&mut first).await.is_err());
    assert_eq!((&*hooked.received(), hooked.progress().failures), ("a", 1));

    hooked.receiver.lock().unwrap().refused = "";
    hooked.fixture.jump(Duration::from_secs(60));
    hooked.steps(&mut hooked.worker()).await.unwrap();
    let (progress, start) = (hooked.progress(), START_UNIX_MS / 1000);
    let expected = [("a", start), ("b", start + 60), ("c", start + 60)];
    assert_eq!(
        hooked.receiver.lock().unwrap().accepted,
        expected.map(|(tag, time)| (tag.to_owned(), time))
    );
    assert_eq!((progress.delivered, progress.failures), (3, 0));
    assert_eq!(progress.last_success_unix_ms, Some(hooked.fixture.now_ms()));
}

#[tokio::test]
async fn an_event_is_sent_again_if_its_cursor_was_not_committed() {
    let hooked = Hooked::new().await;
    let mut deposed = hooked.define(0);
    hooked.push("a");
    hooked
        .fixture
        .images
        .log
        .set_failure(Some(LogError::NoLeader));
    assert!(hooked.steps(&mut deposed).await.is_err());
    hooked.fixture.images.log.set_failure(None);
    hooked.steps(&mut hooked.worker()).await.unwrap();
    assert_eq!(hooked.received(), "a a");
}

#[tokio::test]
async fn a_failing_webhook_drops_what_exceeds_its_backlog_and_counts_it() {
    let hooked = Hooked::new().await;
    let mut worker = hooked.define(2);
    hooked.push("a b c d e");
    hooked.receiver.lock().unwrap().refused = "a";
    assert!(hooked.steps(&mut worker).await.is_err());
    hooked.steps(&mut worker).await.unwrap();
    assert_eq!((&*hooked.received(), hooked.progress().dropped), ("d e", 3));
}

#[tokio::test]
async fn the_worker_of_a_replaced_webhook_takes_no_more_events() {
    let hooked = Hooked::new().await;
    let (mut old, mut new) = (hooked.define(10), hooked.define(20));
    hooked.push("a");
    old.step().await.unwrap();
    assert_eq!(hooked.received(), "");
    hooked.steps(&mut new).await.unwrap();
    assert_eq!(hooked.received(), "a");
}

#[tokio::test]
async fn unwanted_events_neither_count_as_backlog_nor_push_wanted_ones_out() {
    let hooked = Hooked::new().await;
    let mut worker = hooked.define(2);
    let status = || {
        kinds::statuses(&hooked.fixture.images.log.snapshot())
            .unwrap()
            .remove(0)
    };
    hooked.push("a");
    hooked.receiver.lock().unwrap().refused = "a";
    for _ in 0..DELIVERIES_KEPT + 1 {
        // Each blob of an image that is never pushed causes a `blob.push` event.
        hooked
            .fixture
            .images
            .image("never pushed", &[&status().failures.to_string()], &[]);
        assert!(worker.step().await.is_err());
    }
    hooked.push("b");
    assert_eq!((status().backlog, status().dropped), (2, 0));
    hooked.receiver.lock().unwrap().refused = "";
    hooked.steps(&mut worker).await.unwrap();
    let statuses = Vec::from_iter(status().deliveries.iter().map(|one| one.status));
    assert_eq!(
        (statuses.len(), &statuses[..3]),
        (DELIVERIES_KEPT, &[204, 204, 503][..])
    );
    assert_eq!((&*hooked.received(), status().backlog), ("a b", 0));
}

#[tokio::test]
async fn a_webhook_with_nothing_left_to_deliver_stops_failing() {
    let hooked = Hooked::new().await;
    let mut worker = hooked.define(0);
    let failed = WebhookProgress {
        cursor: event::chain(&hooked.fixture.images.log.snapshot())
            .unwrap()
            .last,
        failures: 3,
        ..WebhookProgress::default()
    };
    hooked
        .fixture
        .images
        .apply(resource::put::<Progress>("cd", failed, None).unwrap());
    worker.step().await.unwrap();
    assert_eq!(hooked.progress().failures, 0);
}
