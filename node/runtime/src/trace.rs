//! OpenTelemetry spans, and the W3C trace context that links them across nodes.
//!
//! The code creates these spans explicitly instead of deriving them from `tracing` spans. A request that is not sampled
//! then costs only one sampling decision.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::OnceLock;

use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanContext, Status, TraceContextExt as _, TraceId, Tracer as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracer;

pub use opentelemetry::trace::SpanKind;

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
/// The maximum length of a `tracestate` header that is propagated. The W3C recommendation asks for at least this
/// length.
const TRACESTATE_MAX_BYTES: usize = 512;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Turns tracing on. While tracing is off, this node records no spans, but still logs the trace context of a request
/// and forwards it in outgoing calls.
pub fn export_to(tracer: SdkTracer) {
    TRACER.get_or_init(|| tracer);
}

/// Whether this node exports spans.
pub fn is_on() -> bool {
    TRACER.get().is_some()
}

/// Identifies a span, on this node or another.
#[derive(Clone, Debug)]
pub struct TraceContext(SpanContext);

impl TraceContext {
    /// Reads the W3C headers. A malformed `traceparent` counts as absent.
    pub fn of_headers<'h>(header: impl Fn(&str) -> Option<&'h str>) -> Option<TraceContext> {
        let parent = header(TRACEPARENT)?;
        let state = header(TRACESTATE).filter(|state| state.len() <= TRACESTATE_MAX_BYTES);
        let pairs = [
            (TRACEPARENT, parent),
            (TRACESTATE, state.unwrap_or_default()),
        ];
        let carrier = HashMap::from(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
        Some(context.span().span_context().clone())
            .filter(SpanContext::is_valid)
            .map(TraceContext)
    }

    /// Parses a trace context from the text that [`TraceContext::traceparent`] returns.
    pub fn parse(traceparent: &str) -> Option<TraceContext> {
        TraceContext::of_headers(|name| (name == TRACEPARENT).then_some(traceparent))
    }

    /// The value of the `traceparent` header.
    pub fn traceparent(&self) -> String {
        format!(
            "00-{}-{}-{:02x}",
            self.0.trace_id(),
            self.0.span_id(),
            u8::from(self.0.is_sampled())
        )
    }

    /// Returns the headers that propagate this trace context to an outgoing call.
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&'static str, String)> {
        let pairs = [
            (TRACEPARENT, self.traceparent()),
            (TRACESTATE, self.0.trace_state().header()),
        ];
        pairs.into_iter().filter(|(_, value)| !value.is_empty())
    }

    pub(crate) fn trace_id(&self) -> TraceId {
        self.0.trace_id()
    }

    /// Whether the trace is recorded.
    pub fn is_sampled(&self) -> bool {
        self.0.is_sampled()
    }
}

/// A span that ends when it is dropped. It does nothing while tracing is off.
#[derive(Default)]
pub struct Span {
    recording: Option<Box<opentelemetry_sdk::trace::Span>>,
    context: Option<TraceContext>,
}

impl Span {
    /// Starts a span under `parent`. If there is no parent, the span starts a new trace.
    pub fn start(
        name: impl Into<Cow<'static, str>>,
        kind: SpanKind,
        parent: Option<TraceContext>,
    ) -> Span {
        let Some(tracer) = TRACER.get() else {
            return Span {
                recording: None,
                context: parent,
            };
        };
        let parent = parent.map_or_else(Context::new, |parent| {
            Context::new().with_remote_span_context(parent.0)
        });
        let span = tracer
            .span_builder(name)
            .with_kind(kind)
            .start_with_context(tracer, &parent);
        Span {
            context: Some(TraceContext(span.span_context().clone())),
            recording: span.is_recording().then(|| Box::new(span)),
        }
    }

    /// Starts a span under `parent` if that trace is sampled. Otherwise it returns a span that records nothing.
    pub fn child(
        name: impl Into<Cow<'static, str>>,
        kind: SpanKind,
        parent: Option<TraceContext>,
    ) -> Span {
        if parent.as_ref().is_some_and(TraceContext::is_sampled) {
            Span::start(name, kind, parent)
        } else {
            Span {
                recording: None,
                context: parent,
            }
        }
    }

    /// Returns the trace context to use as the parent of child spans.
    pub fn context(&self) -> Option<&TraceContext> {
        self.context.as_ref()
    }

    /// Sets an attribute. `value` runs only if the span is recorded.
    pub fn set<V: Into<Value>>(&mut self, key: &'static str, value: impl FnOnce() -> V) {
        if let Some(span) = &mut self.recording {
            span.set_attribute(KeyValue::new(key, value()));
        }
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, reason: impl ToString) {
        if let Some(span) = &mut self.recording {
            span.set_status(Status::error(reason.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_traceparent_is_passed_on() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(TraceContext::parse(valid).unwrap().traceparent(), valid);
        let zero = "00-00000000000000000000000000000000-b7ad6b7169203331-01";
        for text in ["", "00", &valid[..50], &valid.to_uppercase(), zero] {
            assert!(TraceContext::parse(text).is_none(), "{text}");
        }
    }
}
