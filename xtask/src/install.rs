//! `cargo xtask install`: installs `nova` with everything that it runs, in the common [`layout`].

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, access, geteuid};

use crate::layout::{Contents, Engines};
use crate::tools::ToolSet;
use crate::{apparmor, layout, paths, report, setup, sudo};

const TOOL_SETS: [ToolSet; 2] = [ToolSet::Microvm, ToolSet::Nova];
/// Occurs in a supervisor only if it links Wasmtime, as its tests check. Panic locations keep it after stripping.
const WASMTIME_MARKER: &[u8] = b"wasmtime";

/// Arguments of `cargo xtask install`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Where to install [default: ~/.local, or /usr/local as root or on Ubuntu]
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
    /// Install unoptimized programs, which build faster
    #[arg(long)]
    debug: bool,
    /// Add everything for your own node agent
    ///
    /// That is nova-conform, nova-cni, the protos, schemas, OVS and Kata files, alerts, the dashboard and an example.
    /// An installation that has them keeps them when it is upgraded.
    #[arg(long)]
    platform: bool,
    /// Add the opa-wasm policy engine, which takes longer to build
    ///
    /// An installation that has it keeps it when it is upgraded.
    #[arg(long)]
    wasm: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let is_restricted = apparmor::restricts_user_namespaces();
    let default = if geteuid().is_root() || is_restricted {
        Some("/usr/local".into())
    } else {
        std::env::home_dir().map(|home| home.join(".local"))
    };

    let prefix = std::path::absolute(args.prefix.clone().or(default).context("no home directory: pass --prefix")?)?;
    let bin = prefix.join("bin");
    let lib = prefix.join("lib/nova");

    // Other users run these files, as the VMMs of a root node do.
    umask(Mode::from_bits_truncate(0o022));

    let needs_profile = is_restricted && apparmor::covers(&prefix);
    let needs_sudo = needs_profile && !geteuid().is_root();
    if needs_sudo {
        eprintln!("AppArmor restricts user namespaces, so nova needs a profile and root-owned files");
        require_sudo(&prefix)?;
    } else {
        require_writable(&bin)?;
        require_writable(&lib)?;
    }

    setup::install(&TOOL_SETS)?;
    let profile = if args.debug { "dev" } else { layout::INSTALL_PROFILE };

    // An upgrade must not leave old tools behind, or take the Wasm engine from a node that uses it.
    let is_platform = args.platform || lib.join("nova-conform").exists();
    let contents = if is_platform { Contents::Platform } else { Contents::Basic };
    let engines = if args.wasm { Engines::RegoAndWasm } else { installed_engines(&lib)? };

    if engines == Engines::RegoAndWasm && !args.wasm {
        eprintln!("keeping the installed opa-wasm engine");
    }

    layout::build(contents, engines, profile)?;
    let programs = layout::programs(contents, profile)?;
    let is_upgrade = lib.join("nova").exists();

    let description = format!("installing into {}", prefix.display());
    if needs_sudo {
        // The password may have expired during the build.
        require_sudo(&prefix)?;
        report::step(&description, || install_with_sudo(contents, &programs, &prefix))?;
    } else {
        report::step(&description, || layout::install(contents, &programs, &prefix, &prefix))?;
    }

    if needs_profile {
        let mut load = sudo::command("sh");
        report::command("loading the AppArmor profile", load.arg(lib.join("apparmor.sh")).arg("install"))?;
    } else if is_restricted {
        eprintln!("warning: under AppArmor, only root can use this prefix; others need /usr/local");
    }

    if is_upgrade {
        eprintln!("a running node keeps the old version until `nova node stop`");
    }
    if !paths::search_path().contains(&bin) {
        eprintln!("add nova to your PATH: export PATH=\"{}:$PATH\"", bin.display());
    }

    eprintln!("to check this host, run: nova doctor");
    Ok(ExitCode::SUCCESS)
}

/// Returns the engines of an installation, or the default if there is none.
///
/// It inspects the supervisor itself, which may have come from the tarball or from a build with other options.
fn installed_engines(lib: &Path) -> anyhow::Result<Engines> {
    let path = lib.join("nova-supervisor");
    let program = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Engines::Rego),
        result => result.with_context(|| format!("failed to read {}", path.display()))?,
    };

    let has_wasm = memchr::memmem::find(&program, WASMTIME_MARKER).is_some();
    Ok(if has_wasm { Engines::RegoAndWasm } else { Engines::Rego })
}

fn require_writable(dir: &Path) -> anyhow::Result<()> {
    let is_writable = fs::create_dir_all(dir).is_ok() && access(dir, AccessFlags::W_OK).is_ok();
    ensure!(is_writable, "cannot write to {}: pass another --prefix", dir.display());
    Ok(())
}

fn require_sudo(prefix: &Path) -> anyhow::Result<()> {
    ensure!(sudo::is_available(), "cannot write to {} without sudo: ask root to install nova", prefix.display());
    Ok(())
}

/// Prepares the files as this user, so that root only copies them.
fn install_with_sudo(contents: Contents, programs: &[PathBuf], prefix: &Path) -> anyhow::Result<()> {
    let staged = tempfile::tempdir()?;
    layout::install(contents, programs, staged.path(), prefix)?;

    let archive = tempfile::NamedTempFile::new()?;
    let mut pack = Command::new("tar");
    pack.args(["--create", "--owner=0", "--group=0", "--file"]).arg(archive.path());
    report::quiet(pack.args(["bin", "lib", "share"]).current_dir(staged.path()))?;

    // Unlike cp, tar replaces running programs and can follow a link such as `share/man`.
    let mut unpack = sudo::command("tar");
    unpack.args(["--extract", "--no-overwrite-dir", "--keep-directory-symlink", "--file"]).arg(archive.path());
    report::quiet(unpack.arg("--directory").arg(prefix)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_installed_engines() -> anyhow::Result<()> {
        let lib = tempfile::tempdir()?;
        assert_eq!(installed_engines(lib.path())?, Engines::Rego);

        fs::write(lib.path().join("nova-conform"), "")?;
        fs::write(lib.path().join("nova-supervisor"), "\0opa-wasm\0")?;
        assert_eq!(installed_engines(lib.path())?, Engines::Rego);

        fs::write(lib.path().join("nova-supervisor"), "\0wasmtime-48/src/engine.rs\0")?;
        assert_eq!(installed_engines(lib.path())?, Engines::RegoAndWasm);
        Ok(())
    }
}
