//! `cargo xtask demo`: builds the workspace and runs `cli/examples/demo.rs`.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::ensure;

use crate::stage::Stage;
use crate::tools::ToolSet::{Lab, Microvm, Namespaces, Nova, Registry};
use crate::{paths, report, setup};

pub(crate) fn run() -> anyhow::Result<ExitCode> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the demo needs root to simulate the internet; `nova` itself does not, see `cargo xtask install`"
    );

    setup::install(&[Namespaces, Lab, Microvm, Nova, Registry])?;
    let build = ["build", "--bins", "--example", "demo"];
    report::command("building the workspace", paths::cargo().args(build).args(paths::WITHOUT_KUBERNETES))?;
    Err(Command::new(paths::target_dir()?.join("debug/examples/demo")).envs(Stage::default().env()?).exec().into())
}
