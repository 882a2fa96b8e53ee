//! `cargo xtask install`: installs `nova` with everything that it runs, in the common [`layout`].

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, access, geteuid};

use crate::tools::ToolSet;
use crate::{layout, paths, report, setup};

const TOOL_SETS: [ToolSet; 2] = [ToolSet::Microvm, ToolSet::Nova];

/// Arguments of `cargo xtask install`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Where to install [default: ~/.local, or /usr/local as root]
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
    /// Install unoptimized programs, which build faster
    #[arg(long)]
    debug: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let default = if geteuid().is_root() {
        Some("/usr/local".into())
    } else {
        std::env::home_dir().map(|home| home.join(".local"))
    };

    let prefix = std::path::absolute(args.prefix.clone().or(default).context("no home directory: pass --prefix")?)?;
    let bin = prefix.join("bin");
    let lib = prefix.join("lib/nova");

    // Other users run these files, as the VMMs of a root node do.
    umask(Mode::from_bits_truncate(0o022));
    for dir in [&bin, &lib] {
        let is_writable = fs::create_dir_all(dir).is_ok() && access(dir, AccessFlags::W_OK).is_ok();
        ensure!(is_writable, "cannot write to {}: pass another --prefix", dir.display());
    }

    setup::install(&TOOL_SETS)?;
    let profile = if args.debug { "dev" } else { "from-source" };
    layout::build(profile, &[])?;
    let programs = layout::programs(profile)?;
    let is_upgrade = lib.join("nova").exists();
    report::step(&format!("installing into {}", prefix.display()), || layout::install(&programs, &prefix, &prefix))?;

    if is_upgrade {
        eprintln!("a running node keeps the old version until `nova node stop`");
    }
    if !paths::search_path().contains(&bin) {
        eprintln!("add nova to your PATH: export PATH=\"{}:$PATH\"", bin.display());
    }

    eprintln!("to check this host, run: nova doctor");
    Ok(ExitCode::SUCCESS)
}
