//! The part of the command line that is about microVMs.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use nova_images::Machine;

use crate::guest::{Accel, VsockBackend};

/// Who serves the vsock of microVMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum VsockKind {
    /// vhost-device-vsock, a process for each guest: supervisors know guests by their sockets.
    Device,
    /// The kernel's vhost_vsock, as with Kata: supervisors know guests by their CIDs, and need `vsock = true` under `[guests]`.
    Kernel,
}

/// Options for microVMs.
#[derive(Debug, Clone, Args)]
pub struct VmOptions {
    /// Guest kernel; the newest cloud kernel of this machine without it.
    #[arg(long)]
    kernel: Option<PathBuf>,
    /// `/lib/modules/<version>` of the guest kernel; taken from the kernel's name without it.
    #[arg(long)]
    modules: Option<PathBuf>,
    /// Further modules for the image, not loaded. May be repeated.
    #[arg(long)]
    pub extra_module: Vec<String>,
    /// Further file for the image, with the libraries that it needs: its path here, and the one in the guest if that is another. May be
    /// repeated.
    #[arg(long, value_name = "FROM[=TO]")]
    pub extra_file: Vec<String>,
    /// QEMU.
    #[arg(long, default_value = "/usr/bin/qemu-system-x86_64")]
    pub qemu: PathBuf,
    /// Who serves the guests' vsock.
    #[arg(long, value_enum, default_value = "device")]
    vsock: VsockKind,
    /// vhost-device-vsock; looked for in PATH and ~/.cargo/bin without it.
    #[arg(long)]
    vhost_device_vsock: Option<PathBuf>,
    /// Static busybox for the image.
    #[arg(long, default_value = "/bin/busybox")]
    pub busybox: PathBuf,
    /// curl for the image, copied with its libraries when it is there.
    #[arg(long, default_value = "/usr/bin/curl")]
    pub curl: PathBuf,
    /// ping of iputils for the image, copied with its libraries when it is there: that of busybox wants raw sockets.
    #[arg(long, default_value = "/usr/bin/ping")]
    pub ping: PathBuf,
    /// Machine type.
    #[arg(long, value_enum, default_value = "microvm")]
    pub machine: Machine,
    /// Accelerator; `auto` tries KVM and takes the emulator where that does not boot.
    #[arg(long, value_enum, default_value = "auto")]
    pub accel: Accel,
}

impl VmOptions {
    /// The guest kernel.
    ///
    /// # Errors
    /// When none is named and none is found.
    pub fn kernel(&self) -> anyhow::Result<PathBuf> {
        if let Some(kernel) = &self.kernel {
            return Ok(kernel.clone());
        }
        let mut found: Vec<PathBuf> = std::fs::read_dir("/boot")
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| is_cloud_kernel(path))
            .collect();
        found.sort_by_cached_key(|path| {
            let name = path.to_string_lossy();
            name.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect::<Vec<u32>>()
        });
        found.pop().context("no guest kernel in /boot: install linux-image-6.12-cloud-amd64, or pass --kernel")
    }

    /// The modules of the guest kernel.
    ///
    /// # Errors
    /// When they are not named and the kernel's name does not lead to them.
    pub fn modules(&self) -> anyhow::Result<PathBuf> {
        if let Some(modules) = &self.modules {
            return Ok(modules.clone());
        }
        let kernel = self.kernel()?;
        let name = kernel.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        match name.strip_prefix("vmlinuz-") {
            Some(version) => Ok(Path::new("/lib/modules").join(version)),
            None => bail!("cannot tell the version of {}: name its modules with --modules", kernel.display()),
        }
    }

    /// What serves the vsock of microVMs.
    ///
    /// # Errors
    /// When that is a program, which is not named and not found.
    pub fn vsock(&self) -> anyhow::Result<VsockBackend> {
        match self.vsock {
            VsockKind::Device => self.vhost_device_vsock().map(VsockBackend::Device),
            VsockKind::Kernel => Ok(VsockBackend::Kernel),
        }
    }

    fn vhost_device_vsock(&self) -> anyhow::Result<PathBuf> {
        if let Some(path) = &self.vhost_device_vsock {
            return Ok(path.clone());
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cargo/bin"));
        let mut dirs = std::env::split_paths(&path).chain(home);
        let found = dirs.find_map(|dir| Some(dir.join("vhost-device-vsock")).filter(|path| path.exists()));
        found.context("no vhost-device-vsock: `cargo install vhost-device-vsock --version 0.3.0 --locked`, or name it with --vhost-device-vsock")
    }
}

fn is_cloud_kernel(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.starts_with("vmlinuz-") && name.contains("-cloud-")
}
