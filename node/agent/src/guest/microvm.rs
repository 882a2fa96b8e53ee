//! QEMU microVM guests.
//!
//! QEMU runs without a NIC, in a loopback-only network namespace, under a seccomp filter and, if VMM users are
//! configured, as a per-pod user. Its vsock is served by the kernel or by a similarly confined `vhost-device-vsock`
//! process.
//!
//! ```text
//! --vsock device   supervisor == <guest root>/<pod>/v.sock ==> vhost-device-vsock == vhost-user ==> QEMU
//! --vsock kernel   supervisor == AF_VSOCK, the guest's CID ==> kernel == /dev/vhost-vsock ==> QEMU
//! ```

use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_images::{BaseImage, ImageSpec, Machine};

use super::config::{GuestEnvironment, Link};
use super::gate::SocketGate;
use super::{Accel, BootSpec, Guest, GuestError, config_bytes, io_error, wait_for_socket};
use crate::children::ManagedProcess;
use crate::launch::Launch;

/// Guest CID used with `vhost-device-vsock`. It is private to that process, so all guests can share it.
const DEVICE_GUEST_CID: u32 = 3;
/// The kernel's vhost vsock device. Restricted to root because it can reach every guest.
const VHOST_VSOCK: &str = "/dev/vhost-vsock";
/// Guest memory in MiB if the placement does not specify it.
const DEFAULT_MEMORY_MIB: u32 = 256;

/// The vsock implementation used by microVMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VsockBackend {
    /// One `vhost-device-vsock` process per guest. Supervisors identify guests by socket.
    Device(PathBuf),
    /// The host kernel. Supervisors identify guests by CID.
    Kernel,
}

/// Host programs and settings for microVM guests.
#[derive(Debug, Clone)]
pub struct MicrovmOptions {
    /// Path of the agent binary, which acts as the launcher.
    pub self_exe: PathBuf,
    /// Path of `qemu-system-x86_64`.
    pub qemu: PathBuf,
    pub vsock: VsockBackend,
    pub kernel: PathBuf,
    pub machine: Machine,
    /// Requested accelerator.
    pub accel: Accel,
}

/// The microVM backend. All guests on a node share one base image and one accelerator.
#[derive(Debug)]
pub struct Microvm {
    options: MicrovmOptions,
    base: BaseImage,
}

impl Microvm {
    /// Builds the base image in `run_dir` and probes for a working accelerator.
    ///
    /// # Errors
    /// Fails if a required program or image component is missing.
    pub fn prepare(mut options: MicrovmOptions, image: &ImageSpec, run_dir: &Path) -> Result<Self, GuestError> {
        let vsock = match &options.vsock {
            VsockBackend::Device(program) => (program.as_path(), "install it, or set --vhost-device-vsock"),
            VsockBackend::Kernel => (Path::new(VHOST_VSOCK), "`modprobe vhost_vsock`, or use --vsock device"),
        };
        for (path, remedy) in [(options.qemu.as_path(), "install it, or set --qemu"), vsock] {
            if !path.exists() {
                return Err(GuestError::Program(format!("{} is missing: {remedy}", path.display())));
            }
        }
        let base = image.build(&run_dir.join("base.cpio"))?;
        options.accel = options.accel.resolve(&options.qemu, &options.kernel)?;
        options.kernel =
            readable_copy(&options.kernel, &run_dir.join("kernel")).map_err(io_error("copy", &options.kernel))?;
        tracing::info!(accel = <&str>::from(options.accel), machine = ?options.machine, "microVM backend ready");
        Ok(Self { options, base })
    }

    /// Returns the files required to start any guest.
    pub(super) fn required_files(&self) -> Vec<PathBuf> {
        let MicrovmOptions { self_exe, qemu, vsock, kernel, .. } = &self.options;
        let vsock = match vsock {
            VsockBackend::Device(program) => program.clone(),
            VsockBackend::Kernel => VHOST_VSOCK.into(),
        };
        [self_exe, qemu, kernel, &self.base.file].into_iter().cloned().chain([vsock]).collect()
    }

    pub(super) fn vsock(&self) -> &VsockBackend {
        &self.options.vsock
    }

    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        boot.require_command()?;
        let private_dir = &boot.dirs.private;
        let initrd = private_dir.join("initrd.cpio");
        self.base.write_with_pod_segment(&config_bytes(boot, self.guest_env())?, &initrd)?;
        let uplink = boot.dirs.vmm_dir().join("vhost.sock");
        let serial = boot.dirs.console_log();
        chown_vmm_files(boot.vmm_user, &initrd, &serial)
            .map_err(io_error("grant the VMM user access to files in", private_dir))?;
        let backend = match &self.options.vsock {
            VsockBackend::Device(program) => self.serve_vsock(program, boot, &uplink).await?,
            VsockBackend::Kernel => Vec::new(),
        };
        let vsock = self.vsock_device(boot.cid, &uplink);
        let command = self.qemu(boot.placement.guest.memory_mib, &initrd, vsock, &serial);
        let mut launch = Launch::with_private_network(command).as_vmm(boot.vmm_user);
        if boot.cid.is_some() {
            launch = launch.with_device(Path::new(VHOST_VSOCK));
        }
        let qemu = boot.launch("qemu", &self.options.self_exe, launch, "qemu.log")?;
        Ok(Guest { children: [qemu].into_iter().chain(backend).collect(), sandbox: None })
    }

    /// Starts `vhost-device-vsock` between the pod's hybrid socket and `uplink`, which QEMU connects to, and gates the
    /// hybrid socket.
    async fn serve_vsock(
        &self,
        program: &Path,
        boot: &BootSpec<'_>,
        uplink: &Path,
    ) -> Result<Vec<ManagedProcess>, GuestError> {
        let _ = fs::remove_file(uplink);
        let socket = boot.dirs.shared.join(&boot.placement.socket_file);
        let vm = format!("guest-cid={DEVICE_GUEST_CID},socket={},uds-path={}", uplink.display(), socket.display());
        let command = vec![program.display().to_string(), "--vm".into(), vm];
        let device = Launch::with_private_network(command).no_symlinks_in(&boot.dirs.shared).as_vmm(boot.vmm_user);
        let vhost = boot.launch("vhost-device-vsock", &self.options.self_exe, device, "vhost.log")?;
        wait_for_socket(uplink, &vhost).await?;
        wait_for_socket(&socket, &vhost).await?;
        let gate = SocketGate::new(boot.dirs, &boot.placement.socket_file);
        gate.close().map_err(io_error("rename", &socket))?;
        Ok(gate.open_when_ready().into_iter().chain([vhost]).collect())
    }

    fn guest_env(&self) -> GuestEnvironment {
        GuestEnvironment {
            link: Link::Vsock { host_cid: 2 },
            modules: self.base.modules.clone(),
            is_guest_init: true,
            separate_users: true,
            has_tun: true,
            bin_dir: "/nova".into(),
            is_emulated: self.options.accel != Accel::Kvm,
            supports_half_close: self.options.vsock == VsockBackend::Kernel,
        }
    }

    /// Returns the QEMU arguments for the vsock device. The kernel device is passed as stdin because the VMM user
    /// cannot open it.
    fn vsock_device(&self, cid: Option<u32>, uplink: &Path) -> Vec<String> {
        let bus = match self.options.machine {
            Machine::Microvm => "device",
            Machine::Q35 => "pci",
        };
        match cid {
            Some(cid) => vec!["-device".into(), format!("vhost-vsock-{bus},guest-cid={cid},vhostfd=0")],
            None => vec![
                "-chardev".into(),
                format!("socket,id=uplink,path={}", uplink.display()),
                "-device".into(),
                format!("vhost-user-vsock-{bus},chardev=uplink"),
            ],
        }
    }

    fn qemu(&self, memory_mib: u32, initrd: &Path, vsock: Vec<String>, serial: &Path) -> Vec<String> {
        let memory = if memory_mib == 0 { DEFAULT_MEMORY_MIB } else { memory_mib };
        let machine = match self.options.machine {
            Machine::Microvm => "microvm,memory-backend=mem",
            Machine::Q35 => "q35,memory-backend=mem",
        };
        let mut args = vec![self.options.qemu.display().to_string()];
        args.extend(
            ["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"].map(String::from),
        );
        args.extend(self.options.accel.qemu_args().map(String::from));
        args.extend(["-smp", "1", "-machine", machine, "-m"].map(String::from));
        args.push(memory.to_string());
        // The vhost-user backend maps guest memory, so it must be shared.
        args.extend(["-object".into(), format!("memory-backend-memfd,id=mem,size={memory}M,share=on")]);
        args.extend(vsock);
        args.extend(["-serial".into(), format!("file:{}", serial.display())]);
        args.extend(["-kernel".into(), self.options.kernel.display().to_string()]);
        args.extend(["-initrd".into(), initrd.display().to_string()]);
        args.extend(["-append".into(), self.kernel_command_line()]);
        args
    }

    fn kernel_command_line(&self) -> String {
        let clock = match (self.options.machine, &self.options.accel) {
            // Under TCG the microvm machine has no reference to calibrate the TSC against, and the kernel hangs.
            (Machine::Microvm, Accel::Tcg) => "tsc_early_khz=2600000 ",
            _ => "",
        };
        format!("console=ttyS0 quiet panic=-1 {clock}-- --config /nova/guest.json")
    }
}

/// Copies the kernel to a world-readable path, since VMM users may not have access to the original directory.
fn readable_copy(kernel: &Path, copy: &Path) -> io::Result<PathBuf> {
    fs::copy(kernel, copy)?;
    fs::set_permissions(copy, fs::Permissions::from_mode(0o644))?;
    Ok(copy.to_owned())
}

/// Creates the console log and transfers it and the initrd, but nothing else in the directory, to the VMM user.
fn chown_vmm_files(vmm_user: Option<u32>, initrd: &Path, serial: &Path) -> io::Result<()> {
    let _ = fs::remove_file(serial);
    fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(serial)?;
    for file in [initrd, serial] {
        chown(file, vmm_user, vmm_user)?;
    }
    Ok(())
}
