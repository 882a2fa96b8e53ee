//! `cargo xtask lab`: builds a node's programs and runs the lab's end-to-end scenarios.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::bail;

use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{debug_build, layout, paths, setup};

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

    let mut lab = prepare("lab", needs, args.spire)?;
    lab.args(["--guest", guest]);
    if args.json {
        lab.arg("--json");
    }

    // Exec the lab so that it receives signals directly and can clean up.
    Err(lab.exec().into())
}

/// Installs the tools, builds the programs of a lab node, and returns a subcommand of `nova-scenario`.
pub(crate) fn prepare(subcommand: &str, needs: &[ToolSet], with_spire: bool) -> anyhow::Result<Command> {
    setup::install(needs)?;
    if with_spire {
        // Last, so that other missing tools are reported before this long build.
        setup::install(&[ToolSet::Spire])?;
    }

    let node_programs = layout::Contents::Basic.own_programs().filter(|program| *program != "nova");
    debug_build::run(node_programs.chain(["nova-lab", "nova-scenario"]), &[])?;

    let mut scenario = Command::new(paths::target_dir()?.join("debug/nova-scenario"));
    scenario.arg(subcommand).envs(Stage::default().env()?);
    if with_spire {
        scenario.arg("--spire");
    }
    Ok(scenario)
}
