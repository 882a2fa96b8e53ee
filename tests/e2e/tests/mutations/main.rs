//! Mutation tests for security checks. A guard is a check that rejects hostile or invalid input. Each guard listed in
//! `guards.toml` is disabled in turn and its test must fail, which shows that the test is effective.
//!
//! All mutations share one copy of the workspace, in which each guard is wrapped in a run-time switch selected by an
//! environment variable. The copy is built once, so each mutation only costs a test run.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod binaries;
mod copy;

use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::{anyhow, bail};
use libtest_mimic::{Arguments, Failed, Trial};
use serde::Deserialize;

use self::binaries::{TestBinaries, TestOutcome};
use self::copy::WorkspaceCopy;

/// Path of the mutation list.
const GUARDS_FILE: &str = "tests/e2e/tests/mutations/guards.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GuardsFile {
    mutation: Vec<Mutation>,
}

/// A guard to disable.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mutation {
    /// Short description of the failure that the guard prevents.
    name: String,
    /// A complete expression that occurs exactly once in the sources, ignoring whitespace.
    guard: String,
    /// Code that replaces the guard.
    without: String,
    /// Name of the test that must fail, qualified with modules if it is ambiguous.
    test: String,
}

static MUTATIONS: LazyLock<Vec<Mutation>> = LazyLock::new(|| {
    toml::from_str::<GuardsFile>(&copy::read(GUARDS_FILE).expect(GUARDS_FILE)).expect(GUARDS_FILE).mutation
});

/// Built when the first mutation runs.
static BINARIES: LazyLock<anyhow::Result<TestBinaries>> =
    LazyLock::new(|| TestBinaries::build(&WorkspaceCopy::create(&MUTATIONS)?));

fn main() -> ExitCode {
    let to_failure = |error| Failed::from(format!("{error:#}"));
    let mut trials = vec![Trial::test("every_mutation_applies", move || copy::check(&MUTATIONS).map_err(to_failure))];
    trials.extend(MUTATIONS.iter().map(|mutation| {
        Trial::test(&mutation.name, move || check_mutation_is_caught(mutation).map_err(to_failure))
            .with_kind("mutations: needs a second build")
            .with_ignored_flag(true)
    }));

    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn check_mutation_is_caught(mutation: &Mutation) -> anyhow::Result<()> {
    let binaries = BINARIES.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let test = binaries.find(&mutation.test)?;
    if let TestOutcome::Failed(output) = test.run(None)? {
        bail!("{} already fails without the mutation:\n{output}", mutation.test);
    }

    match test.run(Some(&mutation.name))? {
        TestOutcome::Failed(_) => Ok(()),
        TestOutcome::Passed => bail!(
            "{} passes without the guard `{}`; write or choose a test that fails, and name it in {GUARDS_FILE}",
            mutation.test,
            mutation.guard
        ),
    }
}
