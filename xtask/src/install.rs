//! `cargo xtask install`: installs `nova` with everything that it runs.
//!
//! ```text
//! PREFIX/bin/nova -> PREFIX/lib/nova/{nova,nova-agent,...,virtiofsd,vhost-device-vsock}
//!                    PREFIX/lib/nova/kernel/{boot/vmlinuz-VERSION,lib/modules/VERSION}
//! ```

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, access, geteuid};

use crate::pinned::{VHOST, VIRTIOFSD};
use crate::tools::ToolSet;
use crate::{apt, paths, report, setup};

const TOOL_SETS: [ToolSet; 2] = [ToolSet::Microvm, ToolSet::Nova];
const PACKAGES: [&str; 5] = ["nova-relay", "nova-agent", "nova-supervisor", "nova-syscall-supervisor", "nova-cli"];
const PROGRAMS: [&str; 7] =
    ["nova-init", "nova-relay", "nova-shim", "nova-agent", "nova-supervisor", "nova-syscall-supervisor", "nova"];
/// Prefixes of the files that guests need from the kernel's module directory.
const MODULE_PREFIXES: [&str; 8] = [
    "modules.builtin",
    "kernel/drivers/block/virtio_blk.",
    "kernel/drivers/net/tun.",
    "kernel/drivers/virtio/",
    "kernel/fs/fuse/",
    "kernel/fs/overlayfs/",
    "kernel/fs/squashfs/",
    "kernel/net/vmw_vsock/",
];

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
    let (bin, lib) = (prefix.join("bin"), prefix.join("lib/nova"));
    // Other users run these files, as the VMMs of a root node do.
    umask(Mode::from_bits_truncate(0o022));
    for dir in [&bin, &lib] {
        let is_writable = fs::create_dir_all(dir).is_ok() && access(dir, AccessFlags::W_OK).is_ok();
        ensure!(is_writable, "cannot write to {}: pass another --prefix", dir.display());
    }
    install_packages_with_sudo()?;
    setup::install(&TOOL_SETS)?;
    let mut programs = vec![VHOST.program()?, VIRTIOFSD.program()?];
    programs.extend(build(if args.debug { "dev" } else { "release" })?);
    let is_upgrade = lib.join("nova").exists();
    report::step(&format!("installing into {}", prefix.display()), || {
        let (image, modules) = apt::kernel().context("no guest kernel was installed")?;
        install_kernel(&image, &modules, &lib.join("kernel"))?;
        for program in &programs {
            copy(program, &lib.join(program.file_name().unwrap_or_default()), 0o755)?;
        }
        replace(&bin.join("nova"), |temporary| symlink("../lib/nova/nova", temporary))
    })?;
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

/// Builds the programs and returns their paths.
fn build(profile: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--locked", "--profile", profile]).args(PACKAGES.iter().flat_map(|package| ["-p", package]));
    report::command("building nova, which takes several minutes", &mut cargo)?;
    let dir = paths::target_dir()?.join(if profile == "dev" { "debug" } else { profile });
    Ok(PROGRAMS.map(|program| dir.join(program)).into())
}

/// Copies the needed modules and then the image, by which `nova` finds them. Older kernels stay, because a running
/// node boots from them.
fn install_kernel(image: &Path, modules: &Path, root: &Path) -> anyhow::Result<()> {
    let destination = root.join("lib/modules").join(modules.file_name().unwrap_or_default());
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(modules.join(&dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(path);
            } else if MODULE_PREFIXES.iter().any(|prefix| path.to_string_lossy().starts_with(prefix)) {
                copy(&entry.path(), &destination.join(path), 0o644)?;
            }
        }
    }
    copy(image, &root.join("boot").join(image.file_name().unwrap_or_default()), 0o644)
}

fn copy(from: &Path, to: &Path, mode: u32) -> anyhow::Result<()> {
    let write = |temporary: &Path| {
        fs::copy(from, temporary)?;
        fs::set_permissions(temporary, Permissions::from_mode(mode))?;
        fs::File::open(temporary)?.sync_all()
    };
    replace(to, write).with_context(|| format!("failed to copy {}", from.display()))
}

/// Creates a file beside `path` and renames it, so that running programs and interrupted installations are unharmed.
fn replace(path: &Path, create: impl FnOnce(&Path) -> std::io::Result<()>) -> anyhow::Result<()> {
    let temporary = path.with_file_name(format!(".nova-install-{}", std::process::id()));
    let replaced = fs::create_dir_all(path.parent().unwrap_or(path))
        .and_then(|()| create(&temporary))
        .and_then(|()| fs::rename(&temporary, path));
    replaced
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
        .with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_kernel_without_changing_open_files() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let (image, modules, root) = (dir.path().join("vmlinuz-1"), dir.path().join("1"), dir.path().join("kernel"));
        fs::create_dir_all(modules.join("kernel/drivers/net"))?;
        for file in ["modules.builtin", "kernel/drivers/net/tun.ko.xz", "kernel/drivers/net/veth.ko.xz"] {
            fs::write(modules.join(file), "")?;
        }
        fs::write(&image, "old")?;
        install_kernel(&image, &modules, &root)?;
        let open = fs::File::open(root.join("boot/vmlinuz-1"))?;
        fs::write(&image, "new")?;
        install_kernel(&image, &modules, &root)?;
        assert_eq!([std::io::read_to_string(open)?, fs::read_to_string(root.join("boot/vmlinuz-1"))?], ["old", "new"]);
        let is_installed = |name: &str| root.join("lib/modules/1/kernel/drivers/net").join(name).exists();
        assert!(is_installed("tun.ko.xz") && !is_installed("veth.ko.xz"));
        Ok(())
    }
}
