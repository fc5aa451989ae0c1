//! The server side, which attaches each additional connection (stripe) to the body of the call that it belongs to.

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, future};
use http::HeaderMap;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use parking_lot::{Mutex, MutexGuard};
use proto::stripe::stripes_server::{SERVICE_NAME, Stripes, StripesServer};
use proto::stripe::{Empty, Piece};
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};

use crate::merge::{Merger, merge};
use crate::split::{Splitter, split};
use crate::{Budget, Direction};

type Pieces = BoxStream<'static, Result<Piece, Status>>;

/// The bodies of the gRPC calls in progress that accept stripes (additional connections). The key is the call ID that
/// the client chose.
#[derive(Clone)]
struct Bodies<T>(Arc<Mutex<HashMap<u64, T>>>);

struct Registration<T>(Bodies<T>, u64);

impl<T> Drop for Registration<T> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl<T> Bodies<T> {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, T>> {
        self.0.lock()
    }
}

impl<T: Clone + Send + 'static> Bodies<T> {
    /// Registers `end` under `id` until the returned body is dropped.
    fn register(&self, id: u64, (body, end): (Body, T)) -> Body {
        self.lock().insert(id, end);
        let registration = Registration(self.clone(), id);
        Body::new(body.map_frame(move |frame| {
            let _held = &registration;
            frame
        }))
    }

    fn get(&self, id: u64) -> Result<T, Status> {
        self.lock().get(&id).cloned().ok_or_else(ended)
    }
}

/// The server side of striping for one node. Add its service to the gRPC server, and pass all calls through
/// [`StripeServer::wrap`].
#[derive(Clone)]
pub struct StripeServer {
    budget: Budget,
    requests: Bodies<Merger>,
    responses: Bodies<Arc<Splitter>>,
}

fn named(headers: &HeaderMap) -> Option<(Direction, u64)> {
    let id = |direction: Direction| {
        Some((
            direction,
            headers
                .get(direction.header())?
                .to_str()
                .ok()?
                .parse()
                .ok()?,
        ))
    };
    id(Direction::Request).or_else(|| id(Direction::Response))
}

fn ended() -> Status {
    Status::not_found("the transfer has ended")
}

fn exhausted() -> Status {
    Status::resource_exhausted(
        "the memory budget does not allow another parallel connection for this transfer",
    )
}

/// Returns a stream that yields no pieces, and ends once `last` has completed.
fn finally(last: impl Future<Output = ()> + Send + 'static) -> Pieces {
    stream::once(last)
        .filter_map(|()| future::ready(None))
        .boxed()
}

impl StripeServer {
    /// Creates a server that refuses additional connections once `budget` is exhausted.
    pub fn new(budget: Budget) -> StripeServer {
        StripeServer {
            budget,
            requests: Bodies(Arc::default()),
            responses: Bodies(Arc::default()),
        }
    }

    /// Returns the gRPC service that accepts additional connections. Expose it only to callers that are authorized for
    /// the calls being striped.
    pub fn service(&self) -> StripesServer<StripeServer> {
        StripesServer::new(self.clone())
    }

    /// Returns true if `call` asks for striping, and so must go through [`StripeServer::wrap`].
    pub fn concerns<B>(call: &http::Request<B>) -> bool {
        named(call.headers()).is_some() && call.uri().path().split('/').nth(1) != Some(SERVICE_NAME)
    }

    /// Handles `call` with `serve`, and lets additional connections carry its request or response body. Use this for
    /// calls for which [`StripeServer::concerns`] is true.
    pub async fn wrap<F: Future<Output = http::Response<Body>>>(
        &self,
        call: http::Request<Body>,
        serve: impl FnOnce(http::Request<Body>) -> F,
    ) -> http::Response<Body> {
        match named(call.headers()) {
            Some((Direction::Request, id)) => {
                serve(call.map(|body| self.requests.register(id, merge(body)))).await
            }
            Some((Direction::Response, id)) => serve(call).await.map(|body| {
                if body.is_end_stream() {
                    body
                } else {
                    self.responses.register(id, split(body))
                }
            }),
            None => serve(call).await,
        }
    }

    fn receive(&self, id: u64, pieces: Streaming<Piece>) -> Result<Pieces, Status> {
        let memory = self.budget.for_receiving().ok_or_else(exhausted)?;
        let inlet = self.requests.get(id)?.add_stripe().ok_or_else(ended)?;
        Ok(finally(async move {
            inlet.feed(pieces).await;
            drop(memory);
        }))
    }

    fn send(&self, id: u64) -> Result<Pieces, Status> {
        let memory = self.budget.for_sending().ok_or_else(exhausted)?;
        let splitter = self.responses.get(id)?;
        let unfinished = splitter.failed.clone().drop_guard();
        let end = finally(async move { drop((unfinished.disarm(), memory)) });
        Ok(splitter.add_stripe().map(Ok).chain(end).boxed())
    }
}

#[tonic::async_trait]
impl Stripes for StripeServer {
    type OpenStream = Pieces;

    async fn ping(&self, _: Request<Empty>) -> Result<Response<Empty>, Status> {
        Ok(Response::new(Empty {}))
    }

    async fn open(&self, request: Request<Streaming<Piece>>) -> Result<Response<Pieces>, Status> {
        let pieces = match named(request.metadata().as_ref()) {
            Some((Direction::Request, id)) => self.receive(id, request.into_inner()),
            Some((Direction::Response, id)) => self.send(id),
            None => Err(Status::invalid_argument(
                "the request lacks the header that identifies the transfer it belongs to",
            )),
        };
        pieces.map(Response::new)
    }
}
