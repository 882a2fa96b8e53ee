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

use self::binaries::{Binaries, Outcome};
use self::copy::Copy;

/// The list, for messages.
const LIST: &str = "tests/e2e/tests/mutations/guards.toml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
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
    LazyLock::new(|| toml::from_str::<List>(&copy::read(LIST).expect(LIST)).expect(LIST).mutation);

/// Built by the first mutation that runs.
static BINARIES: LazyLock<anyhow::Result<Binaries>> = LazyLock::new(|| Binaries::build(&Copy::make(&MUTATIONS)?));

fn main() -> ExitCode {
    let failed = |error| Failed::from(format!("{error:#}"));
    let mut trials = vec![Trial::test("every_mutation_applies", move || copy::check(&MUTATIONS).map_err(failed))];
    trials.extend(MUTATIONS.iter().map(|mutation| {
        Trial::test(&mutation.name, move || turns_red(mutation).map_err(failed))
            .with_kind("mutations: needs a second build")
            .with_ignored_flag(true)
    }));
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn turns_red(mutation: &Mutation) -> anyhow::Result<()> {
    let binaries = BINARIES.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let test = binaries.find(&mutation.test)?;
    if let Outcome::Red(output) = test.run(None)? {
        bail!("{} fails with every guard in its place, so it says nothing:\n{output}", mutation.test);
    }
    match test.run(Some(&mutation.name))? {
        Outcome::Red(_) => Ok(()),
        Outcome::Green => bail!(
            "{} passes without the guard `{}`: write a test that does not, or choose another one, and name it in {LIST}",
            mutation.test,
            mutation.guard
        ),
    }
}
