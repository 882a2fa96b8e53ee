//! Collected metrics, in the form that the admin socket carries.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::histogram::{Buckets, Histogram};

type Labels<'a> = &'a [(&'a str, &'a dyn Display)];

/// All metrics of a daemon at one point in time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MetricsSnapshot(pub(super) BTreeMap<String, MetricFamily>);

/// The samples that share a name. They all have the same type.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MetricFamily {
    pub(super) help: String,
    pub(super) samples: Vec<Sample>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) labels: Vec<(String, String)>,
    pub(super) value: Value,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Value {
    Counter(u64),
    Gauge(u64),
    /// A gauge with a fraction.
    Seconds(f64),
    Histogram {
        sum: f64,
        count: u64,
        buckets: Vec<(f64, u64)>,
    },
}

impl MetricsSnapshot {
    /// Adds a counter sample. `name` must end in `_total`.
    pub fn counter(&mut self, name: &str, help: &str, labels: Labels<'_>, value: u64) {
        self.add(name, help, labels, Value::Counter(value));
    }

    /// Adds a gauge sample.
    pub fn gauge(&mut self, name: &str, help: &str, labels: Labels<'_>, value: u64) {
        self.add(name, help, labels, Value::Gauge(value));
    }

    /// Adds a gauge sample for a duration. `name` must end in `_seconds`.
    pub fn duration(&mut self, name: &str, help: &str, labels: Labels<'_>, value: Duration) {
        self.add(name, help, labels, Value::Seconds(value.as_secs_f64()));
    }

    /// Adds a histogram. `name` must end in `_seconds`.
    pub fn histogram(&mut self, name: &str, help: &str, labels: Labels<'_>, buckets: &Buckets, histogram: &Histogram) {
        let sum = histogram.sum.as_secs_f64();
        let count = histogram.count();
        self.add(name, help, labels, Value::Histogram { sum, count, buckets: histogram.finite_buckets(buckets) });
    }

    /// Merges the metrics of another instance, adding `instance_label` to each of its samples.
    pub fn merge(&mut self, other: Self, instance_label: Option<(&str, &str)>) {
        let label = instance_label.map(|(name, value)| (name.to_owned(), value.to_owned()));
        for (name, mut family) in other.0 {
            for sample in &mut family.samples {
                sample.labels.extend(label.clone());
            }

            self.family(&name, &family.help).samples.append(&mut family.samples);
        }
    }

    fn add(&mut self, name: &str, help: &str, labels: Labels<'_>, value: Value) {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect();
        self.family(name, help).samples.push(Sample { labels, value });
    }

    fn family(&mut self, name: &str, help: &str) -> &mut MetricFamily {
        self.0.entry(name.to_owned()).or_insert_with(|| MetricFamily { help: help.to_owned(), samples: Vec::new() })
    }
}
