//! Decides which of the requested tests this machine can run, and installs their tools.

use std::collections::BTreeMap;

use anyhow::anyhow;

use super::group::Group;
use super::list::Test;
use super::prerequisites::{Prerequisite, Tier};
use super::summary::Summary;
use crate::setup;
use crate::tools::ToolSet;

/// The result of probing the machine.
pub(super) struct Selection<'a> {
    /// The tests to run.
    pub(super) tests: Vec<&'a Test>,
    missing: Vec<Missing>,
}

struct Missing {
    prerequisite: &'static Prerequisite,
    reason: String,
}

impl<'a> Selection<'a> {
    /// Selects among the `requested` tests, and reports the status of each group in `summary`.
    pub(super) fn new(requested: &[&'a Test], tier: Tier, summary: &mut Summary) -> Self {
        let tests = requested.iter().copied().filter(|test| test.tier() <= tier).collect();
        let mut selection = Self { tests, missing: Vec::new() };

        selection.probe(Prerequisite::check_host);
        selection.install_tools(tier, summary);
        selection.probe(Prerequisite::check_tools);

        selection.report(requested, tier, summary);
        selection
    }

    /// Returns why this machine cannot run `test`.
    pub(super) fn skip_reason(&self, test: &Test) -> Option<&str> {
        let missing = self.missing.iter().find(|missing| test.needs.contains(&missing.prerequisite))?;
        Some(&missing.reason)
    }

    /// Checks each prerequisite once, and removes the tests that lack one.
    fn probe(&mut self, check: fn(&Prerequisite) -> anyhow::Result<()>) {
        for prerequisite in self.prerequisites() {
            if let Err(error) = check(prerequisite) {
                self.tests.retain(|test| !test.needs.contains(&prerequisite));
                self.missing.push(Missing { prerequisite, reason: error.to_string() });
            }
        }
    }

    fn install_tools(&self, tier: Tier, summary: &mut Summary) {
        let tools: Vec<ToolSet> = self.prerequisites().iter().flat_map(|need| need.tools).copied().collect();

        match setup::install(&tools) {
            Err(error) if tier >= Tier::Ci => summary.fail("tool installation", &error),
            Err(error) => eprintln!("{error:#}"),
            Ok(()) => {}
        }
    }

    fn prerequisites(&self) -> Vec<&'static Prerequisite> {
        let mut distinct = Vec::new();
        for need in self.tests.iter().flat_map(|test| &test.needs) {
            if !distinct.contains(need) {
                distinct.push(*need);
            }
        }
        distinct
    }

    fn report(&self, requested: &[&Test], tier: Tier, summary: &mut Summary) {
        for group in Group::all() {
            let mut counts = BTreeMap::<String, usize>::new();
            for test in requested.iter().filter(|test| test.group == group) {
                *counts.entry(self.status(test, tier)).or_default() += 1;
            }

            for (status, count) in counts {
                summary.group(group.name, count, status);
            }
        }

        let in_tier = requested.iter().filter(|test| test.tier() <= tier).count();
        summary.skipped += in_tier - self.tests.len();

        for missing in self.missing.iter().filter(|missing| missing.prerequisite.is_mandatory(tier)) {
            summary.fail("prerequisites", &anyhow!("{}", missing.reason));
        }
    }

    fn status(&self, test: &Test, tier: Tier) -> String {
        match self.skip_reason(test) {
            Some(reason) if test.tier() <= tier => format!("skipped: {reason}"),
            _ => tier_status(test.tier(), tier).to_owned(),
        }
    }
}

/// Describes whether a run of the `requested` tier includes a check of the `required` one.
pub(super) fn tier_status(required: Tier, requested: Tier) -> &'static str {
    match required {
        _ if required <= requested => "selected",
        Tier::All => "left out: use --all",
        _ => "left out: use --ci",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::prerequisites::HostRequirement::Linux;

    const FUTURE_KERNEL: Prerequisite = Prerequisite { tier: Tier::Ci, host: &[Linux(99, 0)], tools: &[] };

    #[test]
    fn skips_only_test_that_lacks_prerequisite() {
        let plain = Test::named("plain");
        let demanding = Test { needs: vec![&FUTURE_KERNEL], ..Test::named("demanding") };

        for (tier, status, counts) in [
            (Tier::Default, "left out: use --ci", "0 failed, 0 skipped"),
            (Tier::Ci, "skipped: needs Linux 99.0", "0 failed, 1 skipped"),
            (Tier::All, "skipped: needs Linux 99.0", "1 failed, 1 skipped"),
        ] {
            let mut summary = Summary::default();
            let selection = Selection::new(&[&plain, &demanding], tier, &mut summary);

            assert!(matches!(selection.tests[..], [test] if test.name == "plain"));
            assert!(summary.to_string().contains(status), "{summary}");
            assert!(summary.to_string().ends_with(counts), "{summary}");
        }
    }
}
