//! Builds the metrics of one scrape.

use prometheus::core::Collector;
use prometheus::{CounterVec, GaugeVec, Opts};

/// A number that can be converted to `f64`, the only sample type of Prometheus.
pub(super) trait Sample {
    fn value(self) -> f64;
}

macro_rules! samples {
    ($($number:ty),*) => { $(impl Sample for $number {
        fn value(self) -> f64 {
            self as f64
        }
    })* };
}
samples!(u8, u64, u128, usize);

impl Sample for f64 {
    fn value(self) -> f64 {
        self
    }
}

/// The metrics of one scrape.
#[derive(Default)]
pub(super) struct Page(pub(super) prometheus::Registry);

impl Page {
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Sample) {
        self.gauges(name, help, [], [([], value)]);
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Sample) {
        self.counters(name, help, [], [([], value)]);
    }

    pub(super) fn gauges<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([String; N], impl Sample)>,
    ) {
        let family = GaugeVec::new(Opts::new(name, help), &labels).inspect(|family| {
            for (labels, sample) in series {
                family.with_label_values(&labels).set(sample.value());
            }
        });
        self.add(name, family);
    }

    pub(super) fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([String; N], impl Sample)>,
    ) {
        let family = CounterVec::new(Opts::new(name, help), &labels).inspect(|family| {
            for (labels, sample) in series {
                family.with_label_values(&labels).inc_by(sample.value());
            }
        });
        self.add(name, family);
    }

    fn add(&mut self, name: &str, family: prometheus::Result<impl Collector + 'static>) {
        if let Err(error) = family.and_then(|family| self.0.register(Box::new(family))) {
            tracing::error!(name, %error, "failed to register a metric");
        }
    }
}
