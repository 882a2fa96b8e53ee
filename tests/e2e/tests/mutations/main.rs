//! A guard is a check that keeps something hostile or wrong out. Each one of `tests/e2e/tests/mutations/guards.toml` is taken out once,
//! and must turn its test red: so that the tests are known to be able to fail.
//!
//! They are all taken out of one copy of the workspace, which is built once: there each guard is a switch, and a variable of
//! the environment says which one is off. So a mutation costs the run of one test and no build.

mod binaries;
mod copy;

use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::{anyhow, bail};
use libtest_mimic::{Arguments, Failed, Trial};
use serde::Deserialize;

use self::binaries::{TestBinaries, TestOutcome};
use self::copy::WorkspaceCopy;

/// The list, for messages.
const GUARDS_FILE: &str = "tests/e2e/tests/mutations/guards.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GuardsFile {
    mutation: Vec<Mutation>,
}

/// One guard that is taken out.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mutation {
    /// What goes wrong without the guard, in a few words.
    name: String,
    /// An expression or a statement as it stands in the sources, and nowhere else in them. Lines and spaces do not matter.
    guard: String,
    /// What stands there without it.
    without: String,
    /// The test that must turn red, by its name; with modules in front where several have that.
    test: String,
}

static MUTATIONS: LazyLock<Vec<Mutation>> =
    LazyLock::new(|| toml::from_str::<GuardsFile>(&copy::read(GUARDS_FILE).expect(GUARDS_FILE)).expect(GUARDS_FILE).mutation);

/// Built by the first mutation that runs.
static BINARIES: LazyLock<anyhow::Result<TestBinaries>> = LazyLock::new(|| TestBinaries::build(&WorkspaceCopy::create(&MUTATIONS)?));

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
        bail!("{} fails with every guard in its place, so it says nothing:\n{output}", mutation.test);
    }
    match test.run(Some(&mutation.name))? {
        TestOutcome::Failed(_) => Ok(()),
        TestOutcome::Passed => bail!(
            "{} passes without the guard `{}`: write a test that does not, or choose another one, and name it in {GUARDS_FILE}",
            mutation.test,
            mutation.guard
        ),
    }
}
