//! The client side, which decides when a transfer needs additional connections (stripes) and opens them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use http_body_util::BodyExt as _;
use proto::stripe::stripes_client::StripesClient;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{BoxError, Service};

use crate::link::{LONG_ROUND_TRIP, Link, stripes_wanted};
use crate::merge::{Merger, merge};
use crate::split::{Splitter, failing_with, split};
use crate::{Direction, broken};

/// A body is only striped after this many bytes. A smaller body would finish before another connection could be opened.
const LARGE_BYTES: u64 = 1 << 20;
/// The number of throughput samples to wait before opening another connection, after one was refused.
const REFUSAL_PAUSE: u32 = 8;

/// A gRPC channel that spreads large bodies over several connections when that increases throughput.
#[derive(Clone)]
pub struct Striped {
    channel: Channel,
    link: Option<(Arc<Link>, Direction)>,
    received: Option<Arc<AtomicU64>>,
}

impl Striped {
    /// Wraps `channel` so that the bodies sent in `direction` can be striped. `channel` and `link` must connect to the
    /// same peer.
    pub fn new(channel: Channel, link: Arc<Link>, direction: Direction) -> Striped {
        Striped {
            channel,
            link: Some((link, direction)),
            received: None,
        }
    }

    /// Wraps `channel` with striping disabled.
    pub fn never(channel: Channel) -> Striped {
        Striped {
            channel,
            link: None,
            received: None,
        }
    }

    /// Adds the bytes of responses to `received`, frame by frame.
    #[must_use]
    pub fn counting(self, received: Arc<AtomicU64>) -> Striped {
        Striped {
            received: Some(received),
            ..self
        }
    }
}

impl Service<http::Request<Body>> for Striped {
    type Response = http::Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.channel.poll_ready(context).map_err(BoxError::from)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.send(request);
        let Some(received) = self.received.clone() else {
            return response;
        };
        let count = move |frame: http_body::Frame<bytes::Bytes>| {
            let bytes = frame.data_ref().map_or(0, |data| data.len() as u64);
            received.fetch_add(bytes, Ordering::Relaxed);
            frame
        };
        Box::pin(async move { Ok(response.await?.map(|body| Body::new(body.map_frame(count)))) })
    }
}

impl Striped {
    fn send(
        &mut self,
        mut request: http::Request<Body>,
    ) -> BoxFuture<'static, Result<http::Response<Body>, BoxError>> {
        let Some((link, direction)) = self
            .link
            .clone()
            .filter(|(link, _)| link.budget.stripes_per_link > 0 && !link.is_short())
        else {
            return self
                .channel
                .call(request)
                .map(|response| Ok(response?))
                .boxed();
        };
        let call = Call {
            link,
            direction,
            id: rand::random(),
        };
        request
            .headers_mut()
            .insert(direction.header(), call.id.into());
        if direction == Direction::Response {
            let merged = |body| {
                let (body, merger) = merge(body);
                let (body, moved) = call.metered(body);
                tokio::spawn(call.widen(End::Receiving(merger), moved));
                body
            };
            return self
                .channel
                .call(request)
                .map(|response| Ok(response?.map(merged)))
                .boxed();
        }
        let (head, body) = request.into_parts();
        let (body, moved) = call.metered(body);
        let (body, splitter) = split(body);
        let failed = splitter.failed.clone();
        tokio::spawn(call.widen(End::Sending(splitter), moved));
        let response = self.channel.call(http::Request::from_parts(head, body));
        // An additional connection can still fail after the request has been sent, so also propagate failures to the
        // response.
        Box::pin(async move {
            let response = failed
                .run_until_cancelled(response)
                .await
                .ok_or_else(broken)??;
            Ok(response.map(|body| failing_with(failed, body)))
        })
    }
}

#[derive(Clone)]
enum End {
    Sending(Arc<Splitter>),
    Receiving(Merger),
}

#[derive(Clone)]
struct Call {
    link: Arc<Link>,
    direction: Direction,
    id: u64,
}

impl Call {
    /// Wraps `body` to count its bytes. The returned channel holds the count, and closes when the body is dropped.
    fn metered(&self, body: Body) -> (Body, watch::Receiver<u64>) {
        let ((count, moved), call) = (watch::channel(0), self.clone());
        let body = body.map_frame(move |frame| {
            let bytes = frame.data_ref().map_or(0, |data| data.len() as u64);
            call.link
                .traffic(call.direction)
                .bytes
                .fetch_add(bytes, Ordering::Relaxed);
            count.send_modify(|moved| *moved += bytes);
            frame
        });
        (Body::new(body), moved)
    }

    /// Measures the transfer's throughput and opens additional connections as needed, until the body is dropped.
    async fn widen(self, end: End, mut moved: watch::Receiver<u64>) -> Option<()> {
        moved.wait_for(|bytes| *bytes > LARGE_BYTES).await.ok()?;
        let (traffic, most) = (
            self.link.traffic(self.direction),
            self.link.budget.stripes_per_link,
        );
        let mut mover = Some(traffic.movers.clone());
        let ping = || {
            self.link
                .round_trip()
                .map(|time| time.filter(|time| *time >= LONG_ROUND_TRIP))
        };
        let (mut earlier, first) = traffic.during(ping()).await;
        let first = first?;
        let (mut latest, second) = traffic.during(ping()).await;
        let (round_trip, mut stripes, mut pause) =
            (first.min(second?), stream::FuturesUnordered::new(), 0_u32);
        loop {
            if !moved.has_changed().ok()? {
                mover = None;
            }
            moved.changed().await.ok()?;
            let transfers =
                Arc::strong_count(mover.get_or_insert_with(|| traffic.movers.clone())) - 1;
            pause = pause.saturating_sub(1);
            while let Some(Some(ended)) = stripes.next().now_or_never() {
                if !matches!(ended, Ok(Some(()))) {
                    pause = REFUSAL_PAUSE;
                }
            }
            // Use the lower of the last two samples, because flow control on a slow link releases data in bursts.
            while pause == 0 && stripes.len() < stripes_wanted(earlier.min(latest), transfers, most)
            {
                stripes.push(tokio::spawn(self.clone().stripe(end.clone())));
            }
            (earlier, latest) = (latest, traffic.during(sleep(round_trip * 2)).await.0 / 2);
        }
    }

    /// Transfers a part of the body over one additional connection. Returns `None` if the connection could not be set
    /// up, for example because either side has no memory for it.
    async fn stripe(self, end: End) -> Option<()> {
        let _memory = match end {
            End::Sending(_) => self.link.budget.for_sending()?,
            End::Receiving(_) => self.link.budget.for_receiving()?,
        };
        let mut client = self.link.take();
        let outcome = match end {
            End::Sending(splitter) => self.send(&mut client, splitter).await,
            End::Receiving(merger) => self.receive(&mut client, &merger).await,
        };
        self.link.put_back(client);
        outcome
    }

    async fn send(
        &self,
        client: &mut StripesClient<Channel>,
        splitter: Arc<Splitter>,
    ) -> Option<()> {
        let (accept, accepted) = oneshot::channel();
        let pieces = stream::once(accepted)
            .flat_map(stream::iter)
            .flat_map(Splitter::add_stripe);
        let mut replies = client.open(self.request(pieces)).await.ok()?.into_inner();
        accept.send(splitter.clone()).ok()?;
        if replies.message().await.is_err() {
            splitter.failed.cancel();
        }
        Some(())
    }

    async fn receive(&self, client: &mut StripesClient<Channel>, merger: &Merger) -> Option<()> {
        // Register the stripe before opening it. Otherwise the original body could end before the stripe's response
        // arrives, and the merged body would be truncated.
        let inlet = merger.add_stripe()?;
        let pieces = client.open(self.request(stream::empty())).await.ok()?;
        inlet.feed(pieces.into_inner()).await;
        Some(())
    }

    fn request<T>(&self, pieces: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(pieces);
        request
            .metadata_mut()
            .insert(self.direction.header(), self.id.into());
        request
    }
}
