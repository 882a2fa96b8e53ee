//! A guard is a check that keeps something hostile or wrong out. Each one of `tests/mutations/guards.toml` is taken out once,
//! and must turn its test red: so that the tests are known to be able to fail.
//!
//! They are all taken out of one copy of the workspace, which is built once: there each guard is a switch, and a variable of
//! the environment says which one is off. So a mutation costs the run of one test and no build.

mod binaries;
mod copy;

use std::process::ExitCode;
use std::slice;
use std::sync::{Mutex, PoisonError, mpsc};

use anyhow::{Context, bail};
use nova_tests::suite::Suite;
use serde::Deserialize;

use self::binaries::{Binaries, Outcome};
use self::copy::Copy;

/// The list, for messages.
const LIST: &str = "tests/mutations/guards.toml";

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

fn main() -> ExitCode {
    let mut suite = Suite::from_env();
    if let Err(error) = run(&mut suite) {
        suite.result("a copy of the workspace with a switch for each guard", Err(error));
    }
    suite.finish()
}

fn run(suite: &mut Suite) -> anyhow::Result<()> {
    let List { mutation: mut mutations } = toml::from_str(&copy::read(LIST)?).context(LIST)?;
    mutations.retain(|mutation| suite.wants(0, slice::from_ref(&mutation.name)));
    if mutations.is_empty() {
        return Ok(());
    }
    let copy = Copy::make(&mutations)?;
    let binaries = Binaries::build(&copy)?;
    let todo = Mutex::new(mutations.iter());
    let next = || todo.lock().unwrap_or_else(PoisonError::into_inner).next();
    let (done, results) = mpsc::channel();
    std::thread::scope(|scope| {
        // Most tests wait for something most of the time.
        for _ in 0..2 * std::thread::available_parallelism().map_or(1, usize::from) {
            let (done, next, copy, binaries) = (done.clone(), &next, &copy, &binaries);
            scope.spawn(move || {
                while let Some(mutation) = next() {
                    // Nobody listens any more only when this thread's owner has panicked.
                    let _ = done.send((mutation, turns_red(mutation, copy, binaries)));
                }
            });
        }
        drop(done);
        results.iter().for_each(|(mutation, result)| suite.result(&mutation.name, result));
    });
    Ok(())
}

fn turns_red(mutation: &Mutation, copy: &Copy, binaries: &Binaries) -> anyhow::Result<()> {
    copy.has_switch(mutation)?;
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
