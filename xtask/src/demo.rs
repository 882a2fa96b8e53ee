//! `cargo xtask demo`: builds and runs the demo of a node (`tests/e2e/src/demo`), or of `nova`
//! (`frontends/local/cli/examples/demo.rs`).

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::ensure;

use crate::stage::Stage;
use crate::test::HostRequirement::{Root, UserNamespaces};
use crate::tools::ToolSet::{Lab, LocalDemo, Microvm, Namespaces, Nova};
use crate::{debug_build, lab, layout, paths, setup};

/// Arguments of `cargo xtask demo`.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub(crate) struct Args {
    /// Use delegated SVIDs from a real SPIRE, which is built with Go
    #[arg(long)]
    spire: bool,
    /// Leave the node running, and print how to open a shell on it
    #[arg(long)]
    keep: bool,
    #[command(subcommand)]
    front_end: Option<FrontEnd>,
}

#[derive(clap::Subcommand)]
enum FrontEnd {
    /// Show the nova command running three OCI images instead
    Local,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(
        Root.check().is_ok() || UserNamespaces.check().is_ok(),
        "this user cannot create user namespaces\n\
         enable them (see docs/contributing/testing.md#the-demo), or run the demo as root"
    );

    let mut demo = match args.front_end {
        None => prepare_node(args)?,
        Some(FrontEnd::Local) => prepare_local()?,
    };

    // Exec the demo so that it receives signals directly and can clean up.
    Err(demo.exec().into())
}

fn prepare_node(args: &Args) -> anyhow::Result<Command> {
    let mut demo = lab::prepare("demo", &[Namespaces, Lab, Microvm], args.spire)?;
    if args.keep {
        demo.arg("--keep");
    }
    Ok(demo)
}

fn prepare_local() -> anyhow::Result<Command> {
    setup::install(&[Namespaces, Lab, Microvm, Nova, LocalDemo])?;
    debug_build::run(layout::Contents::Basic.own_programs().chain(["nova-lab"]), &["demo"])?;

    let mut demo = Command::new(paths::target_dir()?.join("debug/examples/demo"));
    demo.envs(Stage::default().env()?);
    Ok(demo)
}
