//! `cargo xtask lab`: builds the workspace and runs the lab's end-to-end scenarios.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::bail;

use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{demo, paths, setup};

/// Arguments of `cargo xtask lab`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Guest backend: microVMs (needs root) or processes
    #[arg(long, value_enum, default_value = "microvm")]
    guest: Guest,
    /// Use a real SPIRE for identities (first build takes a few minutes)
    #[arg(long)]
    spire: bool,
    /// Print one JSON object instead of the table
    #[arg(long)]
    json: bool,
    /// Leave the node running and print commands for trying it manually
    #[arg(long)]
    keep: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Guest {
    /// QEMU, without a network device
    Microvm,
    /// Processes in namespaces, without root
    Process,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if args.guest == Guest::Microvm && !nix::unistd::geteuid().is_root() {
        bail!("microVM guests need root; without root try: cargo xtask lab --guest process");
    }

    let (guest, needs): (_, &[ToolSet]) = match args.guest {
        Guest::Microvm => ("microvm", &[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Microvm]),
        Guest::Process => ("process", &[ToolSet::Namespaces, ToolSet::Lab]),
    };

    setup::install(needs)?;
    if args.spire {
        // Last, so that other missing tools are reported before this long build.
        setup::install(&[ToolSet::Spire])?;
    }

    demo::build(&["nova-lab", "nova-scenario"])?;

    let mut lab = Command::new(paths::target_dir()?.join("debug/nova-scenario"));
    lab.args(["lab", "--guest", guest]).envs(Stage::default().env()?);
    lab.args(args.spire.then_some("--spire")).args(args.json.then_some("--json")).args(args.keep.then_some("--keep"));

    // Exec the lab so that it receives signals directly and can clean up.
    Err(lab.exec().into())
}
