//! `cargo xtask demo`: builds the workspace and runs `cli/examples/demo.rs`.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::ensure;

use crate::stage::Stage;
use crate::test::HostRequirement::{Root, UserNamespaces};
use crate::tools::ToolSet::{Demo, Lab, Microvm, Namespaces, Nova};
use crate::{layout, paths, report, setup};

pub(crate) fn run() -> anyhow::Result<ExitCode> {
    ensure!(
        Root.check().is_ok() || UserNamespaces.check().is_ok(),
        "this user cannot create user namespaces\n\
         enable them (see docs/contributing/testing.md#the-demo), or run the demo as root"
    );

    setup::install(&[Namespaces, Lab, Microvm, Nova, Demo])?;
    build(&["nova-lab"])?;

    let mut demo = Command::new(paths::target_dir()?.join("debug/examples/demo"));
    demo.envs(Stage::default().env()?);
    Err(demo.exec().into())
}

/// Builds the demo, nova's programs and `test_programs` so that `cargo xtask test` can reuse every crate.
///
/// Cargo resolves features from the selected packages, and includes their dev-dependencies if it builds an example or
/// a test. This therefore selects the whole workspace, as the tests do, and limits the build by naming its targets.
pub(crate) fn build(test_programs: &[&str]) -> anyhow::Result<()> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--workspace", "--example=demo"]);
    cargo.args(layout::own_programs().map(|program| format!("--bin={program}")));
    cargo.args(test_programs.iter().map(|program| format!("--bin={program}")));

    report::build("building nova", &mut cargo)?;
    Ok(())
}
