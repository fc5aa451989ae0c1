//! Counters and histograms that are updated when an event happens. Values that can be read at any time are not handled
//! here, because the node collects those itself.

use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::metrics::Meter;
use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};

use crate::Age as _;

/// The histogram bucket bounds in seconds. They cover everything from a cached read to the transfer of a large layer.
const BUCKETS: [f64; 18] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    30.0, 60.0, 300.0,
];

static METER: OnceLock<Meter> = OnceLock::new();

/// Exports histograms to OpenTelemetry in addition to Prometheus. Call it before the first observation.
pub fn export_to(meter: Meter) {
    METER.get_or_init(|| meter);
}

/// Returns the OpenTelemetry meter, or `None` if metrics are not exported.
pub fn meter() -> Option<&'static Meter> {
    METER.get()
}

/// Adds a metric to the process's Prometheus registry. A failure indicates a bug; it is logged, and only that metric is
/// lost.
pub fn register<M: Collector + Clone + 'static>(metric: prometheus::Result<M>) -> Option<M> {
    let registered =
        metric.and_then(|metric| prometheus::register(Box::new(metric.clone())).map(|()| metric));
    registered
        .inspect_err(|error| tracing::error!(%error, "failed to register a metric"))
        .ok()
}

/// A counter with `N` labels.
pub struct Counter<const N: usize>(Option<IntCounterVec>);

impl<const N: usize> Counter<N> {
    /// Creates and registers the counter. Call it only once for each name.
    pub fn new(name: &str, help: &str, labels: [&str; N]) -> Self {
        Counter(register(IntCounterVec::new(Opts::new(name, help), &labels)))
    }

    /// Adds `count` to the series with these label values.
    pub fn add(&self, values: [&str; N], count: u64) {
        if let Some(family) = &self.0 {
            family.with_label_values(&values).inc_by(count);
        }
    }
}

/// A histogram of durations with `N` labels.
pub struct Latency<const N: usize> {
    labels: [&'static str; N],
    family: Option<HistogramVec>,
    /// The OpenTelemetry copy of the histogram. Unlike a counter or gauge, it cannot be read at export time, and must
    /// be given every sample.
    exported: Option<opentelemetry::metrics::Histogram<f64>>,
}

impl<const N: usize> Latency<N> {
    /// Creates and registers the histogram. Call it only once for each name.
    pub fn new(name: &'static str, help: &'static str, labels: [&'static str; N]) -> Self {
        let options = HistogramOpts::new(name, help).buckets(BUCKETS.to_vec());
        Latency {
            labels,
            family: register(HistogramVec::new(options, &labels)),
            exported: meter().map(|meter| {
                let histogram = meter
                    .f64_histogram(name)
                    .with_description(help)
                    .with_unit("s");
                histogram.with_boundaries(BUCKETS.to_vec()).build()
            }),
        }
    }

    /// Records one duration.
    pub fn observe(&self, values: [&'static str; N], duration: Duration) {
        if let Some(family) = &self.family {
            family
                .with_label_values(&values)
                .observe(duration.as_secs_f64());
        }
        if let Some(exported) = &self.exported {
            let attributes: [KeyValue; N] =
                std::array::from_fn(|at| KeyValue::new(self.labels[at], values[at]));
            exported.record(duration.as_secs_f64(), &attributes);
        }
    }

    /// Records how long `work` takes.
    pub fn time<T>(&self, values: [&'static str; N], work: impl FnOnce() -> T) -> T {
        let started = crate::now();
        let outcome = work();
        self.observe(values, started.age());
        outcome
    }
}
