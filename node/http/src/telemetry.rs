//! Writes the log, as text for people or as JSON.

use std::collections::VecDeque;
use std::io::{BufWriter, IsTerminal, Write};

use config::{LogFormat, TelemetrySection, log_filter};
use parking_lot::Mutex;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{self, FormatFields, MakeWriter};
use tracing_subscriber::prelude::*;

use crate::ACCESS_LOG;

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
#[error("telemetry.level: {0}")]
pub struct FilterError(String);

/// What libraries say about themselves is for their developers, and every failed request is reported where it is
/// handled. Without this a peer that wakes up after a pause makes h2 warn about each stream that was reset meanwhile.
///
/// openraft warns of every failed call to a peer; `consensus` logs one line for the whole outage instead.
///
/// Parts of openraft log errors where nothing is wrong: calls that come too late for a node that stops in order, and
/// heartbeats that outlive the leadership they were sent under.
const LIBRARIES: &str = "openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,\
    openraft::core::heartbeat::worker=off,h2=error,hyper=error,hyper_util=error,tonic=error,tower=error,rustls=error,\
    opentelemetry=warn,reqwest=error";

/// The configured level, which may name libraries, too.
fn filter(level: &str) -> Result<EnvFilter, FilterError> {
    let level = log_filter::normalized(level).map_err(FilterError)?;
    EnvFilter::try_new(format!("{LIBRARIES},{level}"))
        .map_err(|error| FilterError(error.to_string()))
}

/// Messages and fields quote clients and other servers, who must not steer a terminal or forge a line.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        // Every request formats its span's fields, which fit in this.
        let mut text = String::with_capacity(128);
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&input::printable(&text))
    }
}

/// JSON escapes only ASCII's control characters. Each write is whole lines.
struct EscapedJson;

impl Write for EscapedJson {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        std::io::stderr().write_all(input::printable_lines(&text).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// With more, requests wait for standard error: a line that is dropped would hide a pull.
const QUEUED_LINES: usize = 4096;
static QUEUE: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// The access log goes through a thread of its own. Other lines are written at once, so that a crash keeps them.
fn queueing_access_log<W: Write + Send + 'static>(
    output: fn() -> W,
) -> impl for<'w> MakeWriter<'w> + Send + Sync {
    let builder = NonBlockingBuilder::default()
        .lossy(false)
        .buffered_lines_limit(QUEUED_LINES);
    let (queue, guard) = builder
        .thread_name("access-log")
        .finish(BufWriter::new(output()));
    *QUEUE.lock() = Some(guard);
    queue
        .with_filter(|line| line.target() == ACCESS_LOG)
        .or_else(output)
}

/// Writes what is queued of the access log, and ends it. Call it before the process exits.
pub fn flush() {
    drop(QUEUE.lock().take());
}

const WARNINGS_KEPT: usize = 200;
static WARNINGS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps the last lines for debug bundles. Each write is one whole line.
struct KeptWarnings;

impl Write for KeptWarnings {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let mut kept = WARNINGS.lock();
        if kept.len() == WARNINGS_KEPT {
            kept.pop_front();
        }
        kept.push_back(format!(
            "{:.2000}",
            String::from_utf8_lossy(line).trim_end()
        ));
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns the most recent warnings and errors that this process has logged.
pub fn recent_warnings() -> Vec<String> {
    WARNINGS.lock().clone().into()
}

/// Sends log lines to standard error from now on. Call once.
///
/// # Errors
/// The level is neither a level nor a filter.
pub fn start(section: &TelemetrySection) -> Result<(), FilterError> {
    let filter = filter(&section.level)?;
    let is_terminal = std::io::stderr().is_terminal();
    let lines = fmt::layer().with_ansi(is_terminal);
    let lines = match section.format {
        LogFormat::Human => lines
            .fmt_fields(EscapedFields)
            .with_writer(queueing_access_log(std::io::stderr))
            .boxed(),
        LogFormat::Json => lines
            .json()
            .flatten_event(true)
            .with_writer(queueing_access_log(|| EscapedJson))
            .boxed(),
    };
    let warnings = fmt::layer()
        .with_writer((|| KeptWarnings).with_max_level(tracing::Level::WARN))
        .with_ansi(false)
        .fmt_fields(EscapedFields);
    // Only fails when a subscriber is set already, which tests of this process may have done.
    let _ = tracing_subscriber::registry()
        .with(lines)
        .with(warnings)
        .with(filter)
        .try_init();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_quiet_unless_they_are_named() {
        let plain = filter("debug").expect("a level").to_string();
        assert!(
            plain.contains("h2=error") && plain.ends_with("debug"),
            "{plain}"
        );
        let named = filter("info,h2=trace").expect("a filter").to_string();
        assert!(
            named.contains("h2=trace") && !named.contains("h2=error"),
            "{named}"
        );
        assert!(filter("h2=loud=1").is_err());
    }

    #[test]
    fn fields_cannot_steer_a_terminal_or_start_a_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .fmt_fields(EscapedFields);
        let subscriber = subscriber.with_writer(file.reopen().unwrap()).finish();
        let text = "a\u{1b}[31m\u{9b}\nb";
        tracing::subscriber::with_default(subscriber, || {
            tracing::info_span!("request", %text).in_scope(|| tracing::info!(%text, "{text}"));
        });
        let line = std::fs::read_to_string(file.path()).unwrap();
        assert!(
            line.contains("[31m") && !line.trim_end().contains(char::is_control),
            "{line:?}"
        );
    }

    /// Tasks do the work of requests: their lines name the request, too.
    #[tokio::test]
    async fn a_task_logs_within_the_span_of_its_caller() {
        let subscriber = tracing_subscriber::fmt()
            .with_writer(std::io::sink)
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let span = tracing::info_span!("request");
        let current = async { tracing::Span::current().id() };
        let task = span.in_scope(|| runtime::Shutdown::new().spawn("work", current));
        let seen = task.await.expect("its span");
        assert!(seen.is_some());
        assert_eq!(seen, span.id());
    }
}
