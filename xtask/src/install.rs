//! `cargo xtask install`: installs `nova` with everything that it runs, in the common [`layout`].

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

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

    install_packages_with_sudo()?;
    setup::install(&TOOL_SETS)?;
    let profile = if args.debug { "dev" } else { "release" };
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

/// Installs the missing Debian packages for an ordinary user. Without sudo, [`setup::install`] prints the command.
fn install_packages_with_sudo() -> anyhow::Result<()> {
    let packages = setup::missing_packages(&TOOL_SETS);
    if packages.is_empty() || geteuid().is_root() || paths::find("sudo").and(paths::find("apt-get")).is_none() {
        return Ok(());
    }

    let install = [&["install", "--yes", "--no-install-recommends"], &packages[..]].concat();
    for args in [&["update", "-qq"], &install[..]] {
        eprintln!("running: sudo apt-get {}", args.join(" "));
        if !Command::new("sudo").arg("apt-get").args(args).status()?.success() {
            break;
        }
    }

    Ok(())
}
