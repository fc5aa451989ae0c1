//! The server side of the streaming Raft RPCs. Each request on a stream goes through the same checks as a unary call.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use proto::raft as wire;
use tokio::sync::mpsc;
use tonic::{Request, Status, Streaming};

use super::server::{Service, stopped};

pub(super) type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// A callback that checks whether the caller is still authorized. The gRPC server attaches it to every call, because a
/// certificate may become untrusted, or a node may be removed, while a stream is open.
#[derive(Clone)]
pub struct Admission(pub Arc<dyn Fn() -> Result<(), Status> + Send + Sync>);

impl Service {
    pub(super) fn appends(
        &self,
        call: Request<Streaming<wire::AppendRequest>>,
    ) -> Responses<wire::AppendResponse> {
        let (service, bearer) = (self.clone(), Service::bearer(&call));
        // This channel carries one item for each request that is passed to Raft: the time since a quorum last
        // acknowledged the request's sender. If a request is refused, its error is the last item. The channel can be
        // unbounded because Raft limits the number of pending requests.
        let (notes, mut noted) = mpsc::unbounded_channel();
        let accepted = self.requests(call).scan((), move |(), request| {
            let accepted = request.and_then(|request| service.accept_append(request, bearer));
            let (request, note) = match accepted {
                Ok((request, quorum_age)) => (Some(request), Ok(quorum_age)),
                Err(refusal) => (None, Err(refusal)),
            };
            std::future::ready(notes.send(note).ok().and(request))
        });
        let service = self.clone();
        let results = self.node.cluster.raft.stream_append(accepted);
        let results = results.map(Some).chain(futures::stream::iter([None]));
        let responses = results.filter_map(move |result| {
            std::future::ready(match (noted.try_recv().ok(), result) {
                (Some(Err(refusal)), _) => Some(Err(refusal)),
                (Some(Ok(quorum_age)), Some(result)) => Some(
                    result
                        .map_err(stopped)
                        .map(|result| service.conclude_append(result, quorum_age)),
                ),
                _ => None,
            })
        });
        responses.boxed()
    }

    pub(super) fn standings(
        &self,
        call: Request<Streaming<wire::StandingRequest>>,
    ) -> Responses<wire::StandingResponse> {
        let (service, bearer) = (self.clone(), Service::bearer(&call));
        let respond = move |_| {
            service.note_waiting(bearer);
            let service = service.clone();
            async move { service.own_standing().await }
        };
        self.requests(call).and_then(respond).boxed()
    }

    /// Returns the requests of a stream, checking the caller for each one. During shutdown, the stream ends after its
    /// first request, because an open stream would keep the server from stopping.
    fn requests<T: Send + 'static>(
        &self,
        call: Request<Streaming<T>>,
    ) -> impl Stream<Item = Result<T, Status>> + Send + use<T> {
        let (headers, mut extensions, requests) = call.into_parts();
        let admission: Option<Admission> = extensions.remove();
        let head = Request::from_parts(headers, extensions, ());
        let (service, closing) = (self.clone(), self.node.tasks.token());
        let first = futures::stream::once(requests.into_future());
        let all = first.flat_map(move |(first, rest)| {
            futures::stream::iter(first).chain(rest.take_until(closing.clone().cancelled_owned()))
        });
        all.map(move |request| {
            admission.as_ref().map_or(Ok(()), |check| check.0())?;
            service.check_joined(&head)?;
            request
        })
    }
}
