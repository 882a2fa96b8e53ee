//! Command-line options for microVMs.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use nova_images::{ImageSpec, Machine, ModuleFormat};

use super::microvm::{MicrovmOptions, VsockBackend};
use super::platform::{IS_X86_64, PLATFORM};
use super::{AccelPolicy, DriverError};
use crate::host;

// Programs for guests without an OCI image.
const BUSYBOX: &str = "/bin/busybox";
const CURL: &str = "/usr/bin/curl";
/// BusyBox's ping needs raw sockets.
const PING: &str = "/usr/bin/ping";

/// The vsock backend of microVMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum VsockKind {
    /// One vhost-device-vsock process per guest, identified by its socket
    #[default]
    Device,
    /// Kernel vhost_vsock, as with Kata; guests are identified by CID
    ///
    /// Supervisors need `vsock = true` under `[guests]`.
    Kernel,
}

/// Options for microVMs.
#[derive(Debug, Clone, Args)]
pub struct VmOptions {
    /// Guest kernel [default: the installed one, or the newest in /boot]
    #[arg(long)]
    pub kernel: Option<PathBuf>,
    /// Module directory of the guest kernel
    ///
    /// Defaults to `lib/modules/<version>` beside the kernel's directory or in `/`, with the version taken from the
    /// kernel's file name.
    #[arg(long)]
    pub modules: Option<PathBuf>,
    /// Extra file to include in the image, with its libraries (repeatable)
    ///
    /// FROM is the host path. TO is the guest path, if different.
    #[arg(long, value_name = "FROM[=TO]")]
    pub extra_file: Vec<String>,
    /// Path of QEMU
    #[arg(long, default_value = PLATFORM.qemu)]
    pub qemu: PathBuf,
    /// Vsock backend
    #[arg(long, value_enum, default_value_t)]
    pub vsock: VsockKind,
    /// Path of vhost-device-vsock [default: search PATH and ~/.cargo/bin]
    #[arg(long)]
    pub vhost_device_vsock: Option<PathBuf>,
    /// QEMU machine type
    #[arg(long, value_enum, default_value_t)]
    pub machine: Machine,
    /// Accelerator; emulation is not a security boundary
    #[arg(long, value_enum, default_value_t)]
    pub accel: AccelPolicy,
}

impl VmOptions {
    /// Returns the inputs of the base image, with the guest programs in `bin_dir`.
    pub(super) fn image(&self, bin_dir: PathBuf) -> Result<ImageSpec, DriverError> {
        Ok(ImageSpec {
            bin_dir,
            busybox: BUSYBOX.into(),
            curl: Path::new(CURL).exists().then(|| CURL.into()),
            ping: Path::new(PING).exists().then(|| PING.into()),
            modules: self.modules()?,
            module_format: ModuleFormat::for_kernel(&self.kernel()?),
            machine: self.machine,
            extra_modules: Vec::new(),
            extra_files: self.extra_file.clone(),
        })
    }

    /// Returns the backend's settings, locating `vhost-device-vsock` if it is needed.
    pub(super) fn backend(&self, self_exe: PathBuf) -> Result<MicrovmOptions, DriverError> {
        if self.machine == Machine::Q35 && !IS_X86_64 {
            return Err(DriverError::UnsupportedMachine);
        }

        let vsock = match self.vsock {
            VsockKind::Device => VsockBackend::Device(self.vhost_device_vsock()?),
            VsockKind::Kernel => VsockBackend::Kernel,
        };
        let qemu = self.qemu.clone();
        let kernel = self.kernel()?;
        Ok(MicrovmOptions { self_exe, qemu, vsock, kernel, machine: self.machine, accel: self.accel })
    }

    /// Returns the configured guest kernel, the installed one, or the newest cloud kernel in `/boot`.
    fn kernel(&self) -> Result<PathBuf, DriverError> {
        if let Some(kernel) = &self.kernel {
            return Ok(kernel.clone());
        }
        let installed = std::env::current_exe().map_err(DriverError::CurrentExe)?.with_file_name("kernel/boot");
        host::newest_kernel(&installed).or_else(|| host::newest_kernel(Path::new("/boot"))).ok_or(DriverError::NoKernel)
    }

    /// Returns the configured module directory, or derives it from the kernel's file name.
    fn modules(&self) -> Result<PathBuf, DriverError> {
        if let Some(modules) = &self.modules {
            return Ok(modules.clone());
        }

        let kernel = self.kernel()?;
        let name = kernel.file_name().unwrap_or_default().to_string_lossy();
        let Some(version) = name.strip_prefix("vmlinuz-") else {
            return Err(DriverError::KernelVersion(kernel));
        };

        let beside = kernel.ancestors().nth(2).map(|root| root.join("lib/modules").join(version));
        match beside {
            Some(dir) if dir.is_dir() => Ok(dir),
            _ => Ok(Path::new("/lib/modules").join(version)),
        }
    }

    fn vhost_device_vsock(&self) -> Result<PathBuf, DriverError> {
        if let Some(path) = &self.vhost_device_vsock {
            return Ok(path.clone());
        }

        let path = std::env::var_os("PATH").unwrap_or_default();
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cargo/bin"));
        host::find_in(std::env::split_paths(&path).chain(home), "vhost-device-vsock").ok_or(DriverError::NoVsockDevice)
    }
}

impl Default for VmOptions {
    fn default() -> Self {
        Self {
            kernel: None,
            modules: None,
            extra_file: Vec::new(),
            qemu: PLATFORM.qemu.into(),
            vsock: VsockKind::default(),
            vhost_device_vsock: None,
            machine: Machine::default(),
            accel: AccelPolicy::default(),
        }
    }
}
