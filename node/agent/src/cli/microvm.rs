//! Command-line options for microVMs.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};
use nova_images::Machine;

use crate::guest::{Accel, VsockBackend};

/// The vsock backend of microVMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum VsockKind {
    /// One vhost-device-vsock process per guest, identified by its socket
    Device,
    /// Kernel vhost_vsock, as with Kata; guests are identified by CID
    ///
    /// Supervisors need `vsock = true` under `[guests]`.
    Kernel,
}

/// Options for microVMs.
#[derive(Debug, Clone, Args)]
pub struct VmOptions {
    /// Guest kernel [default: newest cloud kernel in /boot]
    #[arg(long)]
    kernel: Option<PathBuf>,
    /// Module directory of the guest kernel
    ///
    /// Defaults to `/lib/modules/<version>`, with the version taken from the kernel's file name.
    #[arg(long)]
    modules: Option<PathBuf>,
    /// Extra module to include in the image without loading it (repeatable)
    #[arg(long)]
    pub extra_module: Vec<String>,
    /// Extra file to include in the image, with its libraries (repeatable)
    ///
    /// FROM is the host path. TO is the guest path, if different.
    #[arg(long, value_name = "FROM[=TO]")]
    pub extra_file: Vec<String>,
    /// Path of QEMU
    #[arg(long, default_value = "/usr/bin/qemu-system-x86_64")]
    pub qemu: PathBuf,
    /// Vsock backend
    #[arg(long, value_enum, default_value = "device")]
    vsock: VsockKind,
    /// Path of vhost-device-vsock [default: search PATH and ~/.cargo/bin]
    #[arg(long)]
    vhost_device_vsock: Option<PathBuf>,
    /// Static busybox binary for the image
    #[arg(long, default_value = "/bin/busybox")]
    pub busybox: PathBuf,
    /// curl binary to copy into the image with its libraries, if present
    #[arg(long, default_value = "/usr/bin/curl")]
    pub curl: PathBuf,
    /// iputils ping to copy into the image with its libraries, if present
    ///
    /// The busybox ping requires raw sockets.
    #[arg(long, default_value = "/usr/bin/ping")]
    pub ping: PathBuf,
    /// QEMU machine type
    #[arg(long, value_enum, default_value = "microvm")]
    pub machine: Machine,
    /// Accelerator; `auto` tries KVM and falls back to emulation
    #[arg(long, value_enum, default_value = "auto")]
    pub accel: Accel,
}

impl VmOptions {
    /// Returns the configured guest kernel, or the newest cloud kernel in `/boot`.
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

    /// Returns the configured module directory, or derives it from the kernel's file name.
    pub fn modules(&self) -> anyhow::Result<PathBuf> {
        if let Some(modules) = &self.modules {
            return Ok(modules.clone());
        }
        let kernel = self.kernel()?;
        let name = kernel.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        match name.strip_prefix("vmlinuz-") {
            Some(version) => Ok(Path::new("/lib/modules").join(version)),
            None => bail!("failed to determine the version of {}: set --modules", kernel.display()),
        }
    }

    /// Returns the vsock backend, locating `vhost-device-vsock` if it is needed.
    pub(crate) fn vsock(&self) -> anyhow::Result<VsockBackend> {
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
        found.context(
            "vhost-device-vsock not found: run `cargo install vhost-device-vsock --version 0.3.0 --locked`, \
             or set --vhost-device-vsock",
        )
    }
}

fn is_cloud_kernel(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.starts_with("vmlinuz-") && name.contains("-cloud-")
}
