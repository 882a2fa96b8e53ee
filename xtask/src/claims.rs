//! The table in `xtask/evidence.toml`, which maps security claims to their checks.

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
    /// Whether it needs a release or fuzz build.
    #[serde(default)]
    pub(crate) full: bool,
}

/// A check that is not a test.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tool {
    Fuzz,
    Bench,
}

#[derive(Deserialize)]
struct Table {
    item: Vec<Item>,
}

/// Returns the items, in the order of their numbers.
pub(crate) fn items() -> anyhow::Result<Vec<Item>> {
    let Table { item } = toml::from_str(include_str!("../evidence.toml")).context("xtask/evidence.toml")?;
    for check in item.iter().flat_map(|item| &item.checks) {
        ensure!(check.tests.is_empty() == check.run.is_some(), "{:?} needs either `tests` or `run`", check.what);
    }
    Ok(item)
}

/// Returns the substrings of test names that all checks select.
pub(crate) fn test_filters() -> anyhow::Result<Vec<String>> {
    let checks = items()?.into_iter().flat_map(|item| item.checks);
    Ok(checks.flat_map(|check| check.tests).collect())
}

/// Fails if the table names a test that is not among `names`.
pub(crate) fn check_names(names: &[&str]) -> anyhow::Result<()> {
    let mut stale = test_filters()?;
    stale.retain(|filter| !names.iter().any(|name| name.contains(filter)));
    ensure!(stale.is_empty(), "no test matches {stale:?}; update xtask/evidence.toml");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_name_without_test() -> anyhow::Result<()> {
        let items = items()?;
        let filters = items.iter().flat_map(|item| &item.checks).flat_map(|check| &check.tests);
        let mut names: Vec<&str> = filters.map(String::as_str).collect();
        check_names(&names)?;
        names.retain(|name| *name != "e2e::contains_root_guest");
        assert!(check_names(&names).is_err_and(|error| error.to_string().contains("contains_root_guest")));
        Ok(())
    }
}
