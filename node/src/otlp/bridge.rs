//! Exports the counters and gauges of `/metrics` to OpenTelemetry, under the same names.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::metrics::{AsyncInstrument, Meter};
use parking_lot::RwLock;
use prometheus::proto::{MetricFamily, MetricType};
use runtime::{Job, Shutdown};

use crate::metrics::Collector;

/// The interval at which metrics are collected for export. If the export interval is shorter, it is used instead.
const REFRESH_MS: u64 = 10_000;

type Latest = Arc<RwLock<HashMap<String, MetricFamily>>>;

/// Starts a task that collects metrics periodically, if OTLP export is on. The SDK's callbacks cannot await, so they
/// read the task's latest values.
pub(crate) fn export_metrics(collector: Collector, work: &Shutdown) {
    let Some(meter) = runtime::metrics::meter() else {
        return;
    };
    let interval_ms = super::variable("OTEL_METRIC_EXPORT_INTERVAL").and_then(|ms| ms.parse().ok());
    let interval = Duration::from_millis(interval_ms.unwrap_or(REFRESH_MS).clamp(100, REFRESH_MS));
    let mut job = Job::new(
        work,
        "metrics-export",
        "collect metrics for export",
        interval,
    )
    .steady();
    let refresh = async move {
        let (latest, mut known) = (Latest::default(), HashSet::new());
        loop {
            let families = job
                .run(collector.gather())
                .await
                .and_then(Result::ok)
                .unwrap_or_default();
            for family in &families {
                if known.insert(family.name().to_owned()) {
                    observe(meter, family, latest.clone());
                }
            }
            let by_name = families
                .into_iter()
                .map(|family| (family.name().to_owned(), family));
            *latest.write() = by_name.collect();
        }
    };
    drop(work.spawn(
        "export metrics",
        work.token().run_until_cancelled_owned(refresh),
    ));
}

fn observe(meter: &Meter, family: &MetricFamily, latest: Latest) {
    let (name, help, kind) = (
        family.name().to_owned(),
        family.help().to_owned(),
        family.get_field_type(),
    );
    let key = name.clone();
    let report = move |instrument: &dyn AsyncInstrument<f64>| {
        let latest = latest.read();
        for metric in latest
            .get(&key)
            .into_iter()
            .flat_map(MetricFamily::get_metric)
        {
            let labels = metric.get_label().iter();
            let labels = labels
                .map(|label| KeyValue::new(label.name().to_owned(), label.value().to_owned()));
            let value = if kind == MetricType::COUNTER {
                metric.get_counter().get_value()
            } else {
                metric.get_gauge().get_value()
            };
            instrument.observe(value, &labels.collect::<Vec<_>>());
        }
    };
    match kind {
        MetricType::COUNTER => drop(
            meter
                .f64_observable_counter(name)
                .with_description(help)
                .with_callback(report)
                .build(),
        ),
        MetricType::GAUGE => drop(
            meter
                .f64_observable_gauge(name)
                .with_description(help)
                .with_callback(report)
                .build(),
        ),
        // Histograms are skipped, because `runtime::metrics::Latency` sends them to OpenTelemetry directly.
        _ => {}
    }
}
