//! Assertions on the output of a node's `metrics` command.

use std::collections::BTreeMap;

use super::Node;
use crate::wait_until;

impl Node {
    /// Returns the node's metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let output = self.cli(&["metrics"]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Sums a counter by `labels`. A key has their values, separated by spaces and with `-` for an empty one.
    pub fn sum_by(&self, counter: &str, labels: &[&str]) -> BTreeMap<String, u64> {
        let metrics = self.metrics();
        let samples = metrics.lines().filter_map(|line| line.strip_prefix(counter)?.strip_prefix('{'));

        let mut sums = BTreeMap::new();
        for sample in samples {
            let (pairs, count) = sample.split_once("} ").unwrap();
            let values: Vec<_> = labels.iter().map(|label| label_value(pairs, label)).collect();
            *sums.entry(values.join(" ")).or_default() += count.parse::<u64>().unwrap();
        }

        sums
    }

    /// Waits until [`Self::sum_by`] has counted as many events as `expected`, and asserts that they are the same.
    #[track_caller]
    pub fn expect_sums(&self, counter: &str, labels: &[&str], expected: &[(&str, u64)]) {
        let expected: BTreeMap<_, _> = expected.iter().map(|(key, count)| ((*key).to_owned(), *count)).collect();
        let total: u64 = expected.values().sum();

        wait_until(&format!("{counter} is {total}"), || self.sum_by(counter, &[]).values().sum::<u64>() >= total);
        assert_eq!(self.sum_by(counter, labels), expected);
    }
}

fn label_value<'a>(pairs: &'a str, label: &str) -> &'a str {
    let quoted = pairs.split(',').find_map(|pair| pair.strip_prefix(label)?.strip_prefix('=')).unwrap();
    match quoted.trim_matches('"') {
        "" => "-",
        value => value,
    }
}
