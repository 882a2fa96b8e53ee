//! The table in `xtask/evidence.toml`, which maps security claims and invariants to their tests.

use anyhow::{Context, ensure};
use serde::Deserialize;

/// One item of the evidence report.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Item {
    pub(crate) title: String,
    pub(crate) claim: String,
    pub(crate) checks: Vec<Check>,
    /// Evidence that no check provides, with the reason.
    pub(crate) not_run: Vec<String>,
}

/// One row of an item: either some tests or a [`Tool`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Check {
    pub(crate) what: String,
    /// Substrings of test names.
    #[serde(default)]
    pub(crate) tests: Vec<String>,
    pub(crate) run: Option<Tool>,
    /// Whether it is slow, for example because it needs a release or fuzz build.
    #[serde(default)]
    pub(crate) full: bool,
}

/// A check that is not a test.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Tool {
    /// A short run of every fuzz target.
    Fuzz,
    Bench,
    /// The saved result of `cargo xtask fuzz --long`.
    LongFuzz,
    /// The saved result of `cargo xtask soak`.
    Soak,
}

/// One section of the book's list of invariants.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Topic {
    pub(crate) title: String,
    pub(crate) invariants: Vec<Invariant>,
}

/// A property that nova guarantees.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Invariant {
    /// The property, in Markdown.
    pub(crate) what: String,
    /// Substrings of test names.
    pub(crate) tests: Vec<String>,
}

#[derive(Deserialize)]
struct Table {
    item: Vec<Item>,
    topic: Vec<Topic>,
}

/// Returns the items, in the order of their numbers.
pub(crate) fn items() -> anyhow::Result<Vec<Item>> {
    let Table { item, .. } = table()?;
    for check in item.iter().flat_map(|item| &item.checks) {
        ensure!(check.tests.is_empty() == check.run.is_some(), "{:?} needs either `tests` or `run`", check.what);
    }
    Ok(item)
}

/// Returns the invariants, by topic.
pub(crate) fn topics() -> anyhow::Result<Vec<Topic>> {
    let Table { topic, .. } = table()?;
    for invariant in topic.iter().flat_map(|topic| &topic.invariants) {
        ensure!(!invariant.tests.is_empty(), "{:?} needs a test", invariant.what);
    }
    Ok(topic)
}

/// Returns the substrings of test names that all checks and invariants select.
pub(crate) fn test_filters() -> anyhow::Result<Vec<String>> {
    let checks = items()?.into_iter().flat_map(|item| item.checks);
    let mut filters: Vec<String> = checks.flat_map(|check| check.tests).collect();

    let invariants = topics()?.into_iter().flat_map(|topic| topic.invariants);
    filters.extend(invariants.flat_map(|invariant| invariant.tests));
    Ok(filters)
}

/// Fails if the table names a test that is not among `names`.
pub(crate) fn check_names(names: &[&str]) -> anyhow::Result<()> {
    let mut stale = test_filters()?;
    stale.retain(|filter| !names.iter().any(|name| name.contains(filter)));
    ensure!(stale.is_empty(), "no test matches {stale:?}; update xtask/evidence.toml");
    Ok(())
}

fn table() -> anyhow::Result<Table> {
    toml::from_str(include_str!("../evidence.toml")).context("xtask/evidence.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_name_without_test() -> anyhow::Result<()> {
        let filters = test_filters()?;
        let mut names: Vec<&str> = filters.iter().map(String::as_str).collect();
        check_names(&names)?;

        for removed in ["e2e::contains_root_guest", "only_authz_calls_the_engine"] {
            names.retain(|name| *name != removed);
            assert!(check_names(&names).is_err_and(|error| error.to_string().contains(removed)));
        }
        Ok(())
    }
}
