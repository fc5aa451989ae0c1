//! The serving ends of the calls that carry many requests. Each request is checked like a call of its own.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use proto::raft as wire;
use tokio::sync::mpsc;
use tonic::{Request, Status, Streaming};

use super::server::{Service, stopped};

pub(super) type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// Whether a caller is still let in. The gRPC front adds it to every call, because a certificate may lose its trust, or a
/// node be removed, while a call stays open.
#[derive(Clone)]
pub struct Admission(pub Arc<dyn Fn() -> Result<(), Status> + Send + Sync>);

impl Service {
    pub(super) fn appends(
        &self,
        call: Request<Streaming<wire::AppendRequest>>,
    ) -> Responses<wire::AppendResponse> {
        let (service, bearer) = (self.clone(), Service::bearer(&call));
        // Beside each request that Raft gets, in order; a refusal comes last. Raft bounds how many wait.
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

    /// Once the node shuts down a call ends after its first request: an open one would hold up the server.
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
