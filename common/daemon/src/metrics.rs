//! The metrics of a daemon, in the text format of Prometheus.
//!
//! Each thread counts what happens on it ([`Counts`]); somebody who asks gets the sums. Gauges, such as the number of
//! open connections, are read then. Each part writes its numbers into a [`Sheet`]: [`crate::part::Part::measure`].
//!
//! A label's value comes from a closed set or from the operator, never from a guest or a caller: each new value costs memory here and
//! wherever the numbers are kept.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Display, Write};
use std::hash::Hash;
use std::ops::AddAssign;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use thread_local::ThreadLocal;

/// Sums `V` for each workload and each kind of event `L`, which is made of a few enums.
pub struct Counts<L: Send, V: Send>(ThreadLocal<Mutex<ByWorkload<L, V>>>);

type ByWorkload<L, V> = HashMap<Box<str>, HashMap<L, V>>;

impl<L: Send, V: Send> Default for Counts<L, V> {
    fn default() -> Self {
        Self(ThreadLocal::new())
    }
}

impl<L, V> Counts<L, V>
where
    L: Copy + Eq + Hash + Send,
    V: Copy + Default + AddAssign + Send,
{
    /// Adds `more` to what this thread has counted.
    pub fn add(&self, workload: &str, what: L, more: V) {
        let mut own = lock(self.0.get_or_default());
        if !own.contains_key(workload) {
            own.insert(workload.into(), HashMap::new());
        }
        if let Some(counts) = own.get_mut(workload) {
            *counts.entry(what).or_default() += more;
        }
    }

    /// The sums of all threads. Workloads that are not `known` any more are forgotten.
    pub fn sum(&self, known: impl Fn(&str) -> bool) -> BTreeMap<Box<str>, HashMap<L, V>> {
        let mut all = BTreeMap::<Box<str>, HashMap<L, V>>::new();
        for counted in &self.0 {
            let mut counted = lock(counted);
            counted.retain(|workload, _| known(workload));
            for (workload, counts) in &*counted {
                let sums = all.entry(workload.clone()).or_default();
                counts.iter().for_each(|(what, more)| *sums.entry(*what).or_default() += *more);
            }
        }
        all
    }
}

/// A thread waits here only while the counts are added up. Each change leaves them whole, also when it ends by a panic.
fn lock<T>(counted: &Mutex<T>) -> MutexGuard<'_, T> {
    counted.lock().unwrap_or_else(PoisonError::into_inner)
}

/// All numbers of a daemon at one moment.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Sheet(BTreeMap<String, Family>);

/// One kind of number.
#[derive(Debug, Serialize, Deserialize)]
struct Family {
    help: String,
    kind: Kind,
    samples: Vec<Sample>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Counter,
    Gauge,
}

#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    labels: Vec<(String, String)>,
    value: u64,
}

impl Sheet {
    /// A number that only grows. Its name ends in `_total`.
    pub fn counter(&mut self, name: &str, help: &str, labels: &[(&str, &dyn Display)], value: u64) {
        self.add(Kind::Counter, (name, help), labels, value);
    }

    /// A number that goes up and down.
    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&str, &dyn Display)], value: u64) {
        self.add(Kind::Gauge, (name, help), labels, value);
    }

    /// Takes in the numbers of another instance, each with one more label.
    pub fn join(&mut self, other: Self, whose: Option<(&str, &str)>) {
        for (name, mut family) in other.0 {
            if let Some((label, value)) = whose {
                let label = (label.to_owned(), value.to_owned());
                family.samples.iter_mut().for_each(|sample| sample.labels.push(label.clone()));
            }
            match self.0.entry(name) {
                Entry::Vacant(place) => {
                    place.insert(family);
                }
                Entry::Occupied(mut there) => there.get_mut().samples.append(&mut family.samples),
            }
        }
    }

    fn add(&mut self, kind: Kind, (name, help): (&str, &str), labels: &[(&str, &dyn Display)], value: u64) {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect();
        let family = || Family { help: help.to_owned(), kind, samples: Vec::new() };
        self.0.entry(name.to_owned()).or_insert_with(family).samples.push(Sample { labels, value });
    }
}

/// The text format of Prometheus, version 0.0.4.
impl Display for Sheet {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, Family { help, kind, samples }) in &self.0 {
            let kind = match kind {
                Kind::Counter => "counter",
                Kind::Gauge => "gauge",
            };
            writeln!(to, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            let mut lines: Vec<_> = samples.iter().map(|sample| format!("{name}{sample}")).collect();
            lines.sort();
            lines.iter().try_for_each(|line| writeln!(to, "{line}"))?;
        }
        Ok(())
    }
}

impl Display for Sample {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut before = '{';
        for (name, value) in &self.labels {
            write!(to, "{before}{name}=\"")?;
            for letter in value.chars() {
                match letter {
                    '\\' => to.write_str("\\\\")?,
                    '"' => to.write_str("\\\"")?,
                    '\n' => to.write_str("\\n")?,
                    plain => to.write_char(plain)?,
                }
            }
            to.write_char('"')?;
            before = ',';
        }
        if before == ',' {
            to.write_char('}')?;
        }
        write!(to, " {}", self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_threads_count_is_added_up_and_who_has_gone_is_forgotten() {
        let counts = Counts::<bool, u64>::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..1000).for_each(|at| counts.add(["a", "b"][at % 2], at % 4 < 2, 1)));
            }
        });
        let all = counts.sum(|_| true);
        assert_eq!(all["a"], HashMap::from([(true, 1000), (false, 1000)]));
        assert_eq!(counts.sum(|workload| workload == "b").keys().collect::<Vec<_>>(), [&Box::from("b")]);
        assert_eq!(counts.sum(|_| true).len(), 1, "also when it is known again");
    }

    #[test]
    fn a_sheet_is_text_that_prometheus_reads() {
        let mut sheet = Sheet::default();
        sheet.counter("b_total", "What was.", &[("of", &"x\"\\\n"), ("how", &"well")], 3);
        sheet.gauge("a", "What is.", &[], 7);
        sheet.counter("b_total", "What was.", &[("of", &"a"), ("how", &"well")], 4);
        let text = "# HELP a What is.\n# TYPE a gauge\na 7\n\
            # HELP b_total What was.\n# TYPE b_total counter\n\
            b_total{of=\"a\",how=\"well\"} 4\nb_total{of=\"x\\\"\\\\\\n\",how=\"well\"} 3\n";
        assert_eq!(sheet.to_string(), text);
        let sent: Sheet = serde_json::from_value(serde_json::to_value(&sheet).expect("JSON")).expect("the same");
        assert_eq!(sent.to_string(), text);
    }

    #[test]
    fn the_numbers_of_two_instances_are_one_text_that_prometheus_reads() {
        let mut all = Sheet::default();
        for (name, value) in [("a", 1), ("b", 2)] {
            let mut one = Sheet::default();
            one.counter("calls_total", "What was.", &[("of", &"x")], value);
            one.gauge("up", "What is.", &[], value);
            all.join(one, Some(("supervisor", name)));
        }
        let text = "# HELP calls_total What was.\n# TYPE calls_total counter\n\
            calls_total{of=\"x\",supervisor=\"a\"} 1\ncalls_total{of=\"x\",supervisor=\"b\"} 2\n\
            # HELP up What is.\n# TYPE up gauge\nup{supervisor=\"a\"} 1\nup{supervisor=\"b\"} 2\n";
        assert_eq!(all.to_string(), text);
    }
}
