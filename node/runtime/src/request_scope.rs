//! The request that a piece of work belongs to, wherever in the cluster it runs.

use std::sync::Arc;

use tracing::{Instrument as _, Span};

use crate::trace::TraceContext;
use crate::{DryRun, Waits};

/// The header with the id of a request, in HTTP and between the nodes.
pub const REQUEST_ID_HEADER: &str = "x-request-id";

/// Longest id taken from a client, in bytes.
const ID_MAX_BYTES: usize = 64;

tokio::task_local! {
    static CURRENT: Option<RequestScope>;
}

/// A request: its id, and the span its log lines stand in. Clones are the same request.
///
/// What runs inside knows it by [`RequestScope::current`]; so do the tasks it spawns by `Shutdown::spawn`. Calls to other
/// nodes pass the id on, so that one id finds the lines of all nodes.
#[derive(Clone, Debug)]
pub struct RequestScope {
    id: Arc<str>,
    span: Span,
    trace: Option<Arc<TraceContext>>,
    operator: Option<Arc<str>>,
    waits: Arc<Waits>,
}

impl RequestScope {
    /// The request that a client or another node names, if the name is harmless in logs and headers: 1 to 64 letters,
    /// digits and `-_.`.
    pub fn named(id: &str) -> Option<RequestScope> {
        is_harmless(id).then(|| RequestScope::traced(Some(id), None))
    }

    /// A request that nobody has named.
    pub fn fresh() -> RequestScope {
        RequestScope::traced(None, None)
    }

    /// A request within a trace, with a fresh ID unless `id` is harmless.
    pub fn traced(id: Option<&str>, trace: Option<&TraceContext>) -> RequestScope {
        let fresh = || format!("{:016x}", rand::random::<u64>()).into();
        let id: Arc<str> = id
            .filter(|id| is_harmless(id))
            .map_or_else(fresh, Arc::from);
        let trace_id = trace.map(|trace| tracing::field::display(trace.trace_id()));
        RequestScope {
            // As important as the gravest line in it: whatever is logged at all carries the id.
            span: tracing::error_span!("request", request_id = &*id, trace_id),
            trace: trace.cloned().map(Arc::new),
            operator: None,
            waits: Arc::default(),
            id,
        }
    }

    /// The same request, made by the operator of this name.
    #[must_use]
    pub fn by_operator(self, operator: Option<Arc<str>>) -> RequestScope {
        RequestScope { operator, ..self }
    }

    /// The named operator who made the current request.
    pub fn current_operator() -> Option<Arc<str>> {
        CURRENT
            .try_with(|scope| scope.as_ref()?.operator.clone())
            .ok()
            .flatten()
    }

    /// The span of the current request.
    pub fn current_trace() -> Option<TraceContext> {
        let trace = CURRENT.try_with(|scope| scope.as_ref()?.trace.as_deref().cloned());
        trace.ok().flatten()
    }

    /// The headers of a call to another node for the current request.
    pub fn current_headers() -> Vec<(&'static str, String)> {
        let Some(scope) = RequestScope::current() else {
            return Vec::new();
        };
        let trace = scope.trace.iter().flat_map(|trace| trace.headers());
        trace
            .chain([(REQUEST_ID_HEADER, scope.id().to_owned())])
            .collect()
    }

    /// The request that the running code belongs to; none for work that no request asked for.
    pub fn current() -> Option<RequestScope> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Returns the time that the request has waited so far.
    pub fn waits(&self) -> &Arc<Waits> {
        &self.waits
    }

    pub(crate) fn current_waits() -> Option<Arc<Waits>> {
        let waits = CURRENT.try_with(|scope| Some(scope.as_ref()?.waits.clone()));
        waits.ok().flatten()
    }

    /// Names the request.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Runs a future as part of the request.
    pub async fn run<F: Future>(self, work: F) -> F::Output {
        let span = self.span.clone();
        CURRENT.scope(Some(self), work).instrument(span).await
    }

    /// Runs what does not wait, such as one poll of a body, as part of the request.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        self.span
            .in_scope(|| CURRENT.sync_scope(Some(self.clone()), work))
    }

    /// Makes a future that will run elsewhere part of the request, the span and the [`DryRun`] that are current here.
    pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT
            .scope(RequestScope::current(), DryRun::inherit(work))
            .in_current_span()
    }
}

fn is_harmless(id: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !id.is_empty() && id.len() <= ID_MAX_BYTES && id.bytes().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Shutdown;

    fn current() -> Option<String> {
        RequestScope::current().map(|scope| scope.id().to_owned())
    }

    #[test]
    fn only_harmless_names_are_taken() {
        let longest = "x".repeat(ID_MAX_BYTES);
        for id in ["a", "0af7651916cd43dd-8448.eb_211c", &longest] {
            assert_eq!(RequestScope::named(id).expect("harmless").id(), id);
        }
        let too_long = "x".repeat(ID_MAX_BYTES + 1);
        for id in ["", "a b", "a\nb", "a\"b", "a/b", "é", &too_long] {
            assert!(RequestScope::named(id).is_none(), "{id:?}");
        }
        let fresh = RequestScope::fresh();
        assert!(RequestScope::named(fresh.id()).is_some());
        assert_ne!(fresh.id(), RequestScope::fresh().id());
    }

    #[tokio::test]
    async fn the_request_is_known_inside_and_in_the_tasks_it_spawns() {
        assert_eq!(current(), None);
        let scope = RequestScope::named("r-1").expect("harmless");
        assert_eq!(scope.enter(current).as_deref(), Some("r-1"));
        let shutdown = Shutdown::new();
        let seen = scope.run(async {
            tokio::task::yield_now().await;
            assert_eq!(current().as_deref(), Some("r-1"));
            shutdown.spawn("work", async { current() }).await
        });
        assert_eq!(seen.await.expect("ended").as_deref(), Some("r-1"));
        assert_eq!(current(), None);
        let task = shutdown.spawn("work of nobody", async { current() });
        assert_eq!(task.await.expect("ended"), None);
    }
}
