//! Daemon metrics in the Prometheus text format.
//!
//! Counters are kept per thread in [`WorkloadCounters`] and summed at scrape time. Gauges, such as
//! the number of open connections, are read at scrape time. Each
//! [`Component`](crate::component::Component) adds its values to a [`MetricsSnapshot`].
//!
//! To bound cardinality, label values come from a closed set or from the operator, never from a
//! guest or a client.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Display, Write};
use std::hash::Hash;
use std::ops::AddAssign;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use thread_local::ThreadLocal;

/// Per-thread counters of type `V`, keyed by workload and by a label set `L` that consists of a few
/// enums.
pub struct WorkloadCounters<L: Send, V: Send>(ThreadLocal<Mutex<ByWorkload<L, V>>>);

type ByWorkload<L, V> = HashMap<Box<str>, HashMap<L, V>>;

impl<L: Send, V: Send> Default for WorkloadCounters<L, V> {
    fn default() -> Self {
        Self(ThreadLocal::new())
    }
}

impl<L, V> WorkloadCounters<L, V>
where
    L: Copy + Eq + Hash + Send,
    V: Copy + Default + AddAssign + Send,
{
    /// Adds `delta` to the current thread's counter.
    pub fn add(&self, workload: &str, labels: L, delta: V) {
        let mut local = lock(self.0.get_or_default());
        if !local.contains_key(workload) {
            local.insert(workload.into(), HashMap::new());
        }
        if let Some(counts) = local.get_mut(workload) {
            *counts.entry(labels).or_default() += delta;
        }
    }

    /// Sums the counters of all threads, first discarding workloads for which `is_known` returns
    /// `false`.
    pub fn sum(&self, is_known: impl Fn(&str) -> bool) -> BTreeMap<Box<str>, HashMap<L, V>> {
        let mut totals = BTreeMap::<Box<str>, HashMap<L, V>>::new();
        for shard in &self.0 {
            let mut shard = lock(shard);
            shard.retain(|workload, _| is_known(workload));
            for (workload, counts) in &*shard {
                let sums = totals.entry(workload.clone()).or_default();
                counts.iter().for_each(|(labels, delta)| *sums.entry(*labels).or_default() += *delta);
            }
        }
        totals
    }
}

/// The lock is contended only while counters are summed. Updates leave the map consistent even if
/// they panic.
fn lock<T>(shard: &Mutex<T>) -> MutexGuard<'_, T> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

/// All metrics of a daemon at one point in time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MetricsSnapshot(BTreeMap<String, MetricFamily>);

/// A metric family: the samples that share a name.
#[derive(Debug, Serialize, Deserialize)]
struct MetricFamily {
    help: String,
    kind: MetricKind,
    samples: Vec<Sample>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum MetricKind {
    Counter,
    Gauge,
}

#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    labels: Vec<(String, String)>,
    value: u64,
}

impl MetricsSnapshot {
    /// Adds a counter sample. By convention, `name` ends in `_total`.
    pub fn counter(&mut self, name: &str, help: &str, labels: &[(&str, &dyn Display)], value: u64) {
        self.add(MetricKind::Counter, (name, help), labels, value);
    }

    /// Adds a gauge sample.
    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&str, &dyn Display)], value: u64) {
        self.add(MetricKind::Gauge, (name, help), labels, value);
    }

    /// Merges the metrics of another instance, adding `instance_label` to each of its samples.
    pub fn merge(&mut self, other: Self, instance_label: Option<(&str, &str)>) {
        for (name, mut family) in other.0 {
            if let Some((label, value)) = instance_label {
                let label = (label.to_owned(), value.to_owned());
                family.samples.iter_mut().for_each(|sample| sample.labels.push(label.clone()));
            }
            match self.0.entry(name) {
                Entry::Vacant(entry) => {
                    entry.insert(family);
                }
                Entry::Occupied(mut entry) => entry.get_mut().samples.append(&mut family.samples),
            }
        }
    }

    fn add(&mut self, kind: MetricKind, (name, help): (&str, &str), labels: &[(&str, &dyn Display)], value: u64) {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect();
        let family = || MetricFamily { help: help.to_owned(), kind, samples: Vec::new() };
        self.0.entry(name.to_owned()).or_insert_with(family).samples.push(Sample { labels, value });
    }
}

/// Formats the snapshot in the Prometheus text format, version 0.0.4.
impl Display for MetricsSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, MetricFamily { help, kind, samples }) in &self.0 {
            let kind = match kind {
                MetricKind::Counter => "counter",
                MetricKind::Gauge => "gauge",
            };
            writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            let mut lines: Vec<_> = samples.iter().map(|sample| format!("{name}{sample}")).collect();
            lines.sort();
            lines.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        Ok(())
    }
}

impl Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = '{';
        for (name, value) in &self.labels {
            write!(f, "{separator}{name}=\"")?;
            for c in value.chars() {
                match c {
                    '\\' => f.write_str("\\\\")?,
                    '"' => f.write_str("\\\"")?,
                    '\n' => f.write_str("\\n")?,
                    plain => f.write_char(plain)?,
                }
            }
            f.write_char('"')?;
            separator = ',';
        }
        if separator == ',' {
            f.write_char('}')?;
        }
        write!(f, " {}", self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_threads_and_drops_stale_workloads() {
        let counts = WorkloadCounters::<bool, u64>::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..1000).for_each(|i| counts.add(["a", "b"][i % 2], i % 4 < 2, 1)));
            }
        });
        let totals = counts.sum(|_| true);
        assert_eq!(totals["a"], HashMap::from([(true, 1000), (false, 1000)]));
        assert_eq!(counts.sum(|workload| workload == "b").keys().collect::<Vec<_>>(), [&Box::from("b")]);
        assert_eq!(counts.sum(|_| true).len(), 1, "discarded counters must not reappear");
    }

    #[test]
    fn formats_prometheus_text() {
        let mut snapshot = MetricsSnapshot::default();
        snapshot.counter("b_total", "A counter.", &[("kind", &"x\"\\\n"), ("result", &"ok")], 3);
        snapshot.gauge("a", "A gauge.", &[], 7);
        snapshot.counter("b_total", "A counter.", &[("kind", &"a"), ("result", &"ok")], 4);
        let text = "# HELP a A gauge.\n# TYPE a gauge\na 7\n# HELP b_total A counter.\n# TYPE b_total \
             counter\nb_total{kind=\"a\",result=\"ok\"} 4\nb_total{kind=\"x\\\"\\\\\\n\",result=\"ok\"} 3\n";
        assert_eq!(snapshot.to_string(), text);
        let decoded: MetricsSnapshot = serde_json::from_value(serde_json::to_value(&snapshot).unwrap()).unwrap();
        assert_eq!(decoded.to_string(), text);
    }

    #[test]
    fn merges_instances_with_label() {
        let mut totals = MetricsSnapshot::default();
        for (name, value) in [("a", 1), ("b", 2)] {
            let mut instance = MetricsSnapshot::default();
            instance.counter("calls_total", "A counter.", &[("kind", &"x")], value);
            instance.gauge("up", "A gauge.", &[], value);
            totals.merge(instance, Some(("supervisor", name)));
        }
        let text = "# HELP calls_total A counter.\n# TYPE calls_total \
             counter\ncalls_total{kind=\"x\",supervisor=\"a\"} 1\ncalls_total{kind=\"x\",supervisor=\"b\"} \
             2\n# HELP up A gauge.\n# TYPE up gauge\nup{supervisor=\"a\"} 1\nup{supervisor=\"b\"} 2\n";
        assert_eq!(totals.to_string(), text);
    }
}
