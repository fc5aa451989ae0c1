//! Records latency metrics and tracing spans for proposals. A traced log entry carries its trace context, so that every
//! node can add a span when it applies the entry.

use std::sync::LazyLock;
use std::time::Instant;

use bytes::Bytes;
use metadata::ids::LogIndex;
use metadata::log::LogError;
use metadata::response::Outcome;
use prost::Message as _;
use proto::log::EntryTrace;
use runtime::Age as _;
use runtime::RequestScope;
use runtime::metrics::Latency;
use runtime::trace::{self, Span, SpanKind, TraceContext};

static COMMIT: LazyLock<Latency<0>> = LazyLock::new(|| {
    let help =
        "Time from when this node proposes a command until this node has applied the command.";
    Latency::new("argosy_consensus_commit_duration_seconds", help, [])
});

/// The tracing span and start time of a proposal in progress.
pub(crate) struct Proposal {
    span: Span,
    started: Instant,
}

impl Proposal {
    pub(crate) fn start() -> Proposal {
        Proposal {
            span: Span::child(
                "raft.propose",
                SpanKind::Internal,
                RequestScope::current_trace(),
            ),
            started: runtime::now(),
        }
    }

    /// Appends the trace context to an encoded entry if the trace is sampled. This works because concatenated Protobuf
    /// messages decode as a single message.
    pub(crate) fn mark(&self, entry: Bytes) -> Bytes {
        let Some(context) = self.span.context().filter(|context| context.is_sampled()) else {
            return entry;
        };
        let trace = EntryTrace {
            traceparent: context.traceparent(),
        };
        [&entry[..], &trace.encode_to_vec()].concat().into()
    }

    pub(crate) fn finish(mut self, outcome: &Result<Outcome, LogError>) {
        match outcome {
            Ok(outcome) => {
                COMMIT.observe([], self.started.age());
                set_index(&mut self.span, outcome.index);
            }
            Err(error) => self.span.fail(error),
        }
    }
}

/// Starts a span for each entry in the batch that carries a trace context.
pub(crate) fn apply_spans(entries: &[(LogIndex, Bytes)]) -> Vec<Span> {
    let span = |(index, entry): &(LogIndex, Bytes)| {
        let parent = TraceContext::parse(&EntryTrace::decode(entry.clone()).ok()?.traceparent)?;
        let mut span = Span::child("raft.apply", SpanKind::Consumer, Some(parent));
        set_index(&mut span, *index);
        Some(span)
    };
    entries
        .iter()
        .filter(|_| trace::is_on())
        .filter_map(span)
        .collect()
}

fn set_index(span: &mut Span, index: LogIndex) {
    span.set("argosy.raft.index", || index.0.cast_signed());
}
