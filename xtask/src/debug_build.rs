//! Builds some of the workspace's programs so that `cargo xtask test` can reuse every crate.
//!
//! Cargo resolves features from the selected packages. This therefore selects the whole workspace, as the tests do, and
//! limits the build by naming its targets. The test kit enables the features that dev-dependencies would add.

use crate::{paths, report};

/// Builds the named binaries and examples in the dev profile.
pub(crate) fn run(programs: impl Iterator<Item = &'static str>, examples: &[&str]) -> anyhow::Result<()> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--workspace"]);
    cargo.args(programs.map(|program| format!("--bin={program}")));
    cargo.args(examples.iter().map(|example| format!("--example={example}")));

    report::build("building nova", &mut cargo)?;
    Ok(())
}
