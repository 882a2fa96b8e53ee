//! Encodes a snapshot with `prometheus-client`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::snapshot::{MetricFamily, MetricsSnapshot, Sample, Value};

impl MetricsSnapshot {
    /// Encodes the snapshot in the Prometheus text format, version 0.0.4. Unlike OpenMetrics, this format is also
    /// accepted by the textfile collector of node_exporter.
    pub fn encode(mut self) -> String {
        for family in self.0.values_mut() {
            family.samples.sort_by(|a, b| a.labels.cmp(&b.labels));
        }

        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        text
    }
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, MetricFamily { help, samples }) in &self.0 {
            let (name, metric_type) = match samples.first().map(|sample| &sample.value) {
                // The encoder appends the suffix itself.
                Some(Value::Counter(_)) => (name.trim_end_matches("_total"), MetricType::Counter),
                Some(Value::Gauge(_) | Value::Seconds(_)) => (name.as_str(), MetricType::Gauge),
                Some(Value::Histogram { .. }) => (name.as_str(), MetricType::Histogram),
                None => continue,
            };

            let mut family = encoder.encode_descriptor(name, help, None, metric_type)?;
            for Sample { labels, value } in samples {
                let mut series = family.encode_family(labels)?;
                match value {
                    Value::Counter(value) => series.encode_counter::<NoLabelSet, _, u64>(value, None)?,
                    Value::Gauge(value) => series.encode_gauge(value)?,
                    Value::Seconds(value) => series.encode_gauge(value)?,
                    Value::Histogram { sum, count, buckets } => {
                        series.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::{Buckets, Histogram};

    #[test]
    fn encodes_merged_instances() {
        let mut merged = MetricsSnapshot::default();
        for (name, value) in [("b\"\\\n", 2), ("a", 1)] {
            let mut instance = MetricsSnapshot::default();
            instance.gauge("up", "A gauge.", &[], value);
            instance.counter("calls_total", "A counter.", &[("kind", &"x")], value);
            merged.merge(instance, Some(("supervisor", name)));
        }

        let expected = r#"# HELP calls_total A counter.
# TYPE calls_total counter
calls_total{kind="x",supervisor="a"} 1
calls_total{kind="x",supervisor="b\"\\\n"} 2
# HELP up A gauge.
# TYPE up gauge
up{supervisor="a"} 1
up{supervisor="b\"\\\n"} 2
"#;
        assert_eq!(merged.encode(), expected);
    }

    #[test]
    fn encodes_cumulative_buckets() {
        let buckets = Buckets(std::array::from_fn(|index| 250_000 * (index as u64 + 1)));
        let mut histogram = Histogram::default();
        for millis in [250, 251, 3_999] {
            histogram.observe(&buckets, Duration::from_millis(millis));
        }

        let mut snapshot = MetricsSnapshot::default();
        snapshot.histogram("t_seconds", "A histogram.", &[], &buckets, &histogram);

        let decoded: MetricsSnapshot = serde_json::from_value(serde_json::to_value(snapshot).unwrap()).unwrap();
        let text = decoded.encode();
        for line in [r#"bucket{le="0.25"} 1"#, r#"bucket{le="0.5"} 2"#, r#"bucket{le="+Inf"} 3"#, "sum 4.5", "count 3"]
        {
            assert!(text.contains(&format!("t_seconds_{line}\n")), "{line}: {text}");
        }
    }
}
