//! microVM guests: QEMU without any NIC, in a network namespace with nothing but `lo`, under a filter of system calls, and as a user that
//! the pod alone has where there are users for VMMs. Its vsock is the kernel's, or another such process serves it.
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

/// The CID behind each vhost-device-vsock, where nobody else sees it.
const DEVICE_GUEST_CID: u32 = 3;
/// Makes the kernel serve a guest's vsock. Root's, like all that can speak to every guest.
const VHOST_VSOCK: &str = "/dev/vhost-vsock";
/// Memory when a placement names none, in MiB.
const DEFAULT_MEMORY_MIB: u32 = 256;

/// Who serves the vsock of microVMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VsockBackend {
    /// `vhost-device-vsock`, a process for each guest: supervisors know guests by their sockets.
    Device(PathBuf),
    /// This machine's kernel: supervisors know guests by their CIDs.
    Kernel,
}

/// What microVMs are made of.
#[derive(Debug, Clone)]
pub struct MicrovmOptions {
    /// Our own program: the launcher.
    pub self_exe: PathBuf,
    /// `qemu-system-x86_64`.
    pub qemu: PathBuf,
    /// Who serves their vsock.
    pub vsock: VsockBackend,
    /// Guest kernel.
    pub kernel: PathBuf,
    /// Machine type.
    pub machine: Machine,
    /// Wanted accelerator.
    pub accel: Accel,
}

/// A node's microVMs: one base image and one accelerator for all.
#[derive(Debug)]
pub struct Microvm {
    options: MicrovmOptions,
    base: BaseImage,
}

impl Microvm {
    /// Builds the base image into `run_dir` and chooses the accelerator by trying.
    ///
    /// # Errors
    /// When a program or a part of the image is missing.
    pub fn prepare(mut options: MicrovmOptions, image: &ImageSpec, run_dir: &Path) -> Result<Self, GuestError> {
        let vsock = match &options.vsock {
            VsockBackend::Device(program) => (program.as_path(), "install it, or name it with --vhost-device-vsock"),
            VsockBackend::Kernel => (Path::new(VHOST_VSOCK), "`modprobe vhost_vsock`, or use --vsock device"),
        };
        for (path, remedy) in [(options.qemu.as_path(), "install it, or name it with --qemu"), vsock] {
            if !path.exists() {
                return Err(GuestError::Program(format!("{} is missing: {remedy}", path.display())));
            }
        }
        let base = image.build(&run_dir.join("base.cpio"))?;
        options.accel = options.accel.resolve(&options.qemu, &options.kernel)?;
        options.kernel =
            readable_copy(&options.kernel, &run_dir.join("kernel")).map_err(io_error("copy", &options.kernel))?;
        tracing::info!(accel = options.accel.name(), machine = ?options.machine, "microVMs are ready to start");
        Ok(Self { options, base })
    }

    /// Files that every guest is started with.
    pub(super) fn required_files(&self) -> Vec<PathBuf> {
        let MicrovmOptions { self_exe, qemu, vsock, kernel, .. } = &self.options;
        let vsock = match vsock {
            VsockBackend::Device(program) => program.clone(),
            VsockBackend::Kernel => VHOST_VSOCK.into(),
        };
        [self_exe, qemu, kernel, &self.base.file].into_iter().cloned().chain([vsock]).collect()
    }

    /// Who serves the guests' vsock.
    pub(super) fn vsock(&self) -> &VsockBackend {
        &self.options.vsock
    }

    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        if boot.placement.guest.command.is_empty() {
            return Err(GuestError::Placement("guest.command is empty: name the program that the guest runs".into()));
        }
        let private_dir = &boot.dirs.private;
        let initrd = private_dir.join("initrd.cpio");
        self.base.write_with_pod_segment(&config_bytes(boot, self.guest_env())?, &initrd)?;
        let uplink = boot.dirs.vmm_dir().join("vhost.sock");
        let serial = boot.dirs.console_log();
        chown_vmm_files(boot.vmm_user, &initrd, &serial).map_err(io_error("give to its VMM what is in", private_dir))?;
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

    /// Starts the process between the pod's hybrid socket and `uplink`, which QEMU connects to, and the socket's gate.
    async fn serve_vsock(&self, program: &Path, boot: &BootSpec<'_>, uplink: &Path) -> Result<Vec<ManagedProcess>, GuestError> {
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

    /// QEMU's words for the guest's vsock. The kernel's device is QEMU's standard input: its user could not open it.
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
        args.extend(self.options.accel.qemu_args());
        args.extend(["-smp", "1", "-machine", machine, "-m"].map(String::from));
        args.push(memory.to_string());
        // vhost-user: the device process maps the guest's memory, so it must be shared.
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
            // Under the emulator this machine has nothing that the kernel could calibrate the TSC against; it hangs without.
            (Machine::Microvm, Accel::Tcg) => "tsc_early_khz=2600000 ",
            _ => "",
        };
        format!("console=ttyS0 quiet panic=-1 {clock}-- --config /nova/guest.json")
    }
}

/// The kernel where every VMM can read it: its user need not be able to reach the folder that the original lies in.
fn readable_copy(kernel: &Path, copy: &Path) -> io::Result<PathBuf> {
    fs::copy(kernel, copy)?;
    fs::set_permissions(copy, fs::Permissions::from_mode(0o644))?;
    Ok(copy.to_owned())
}

/// Makes the log of the guest's console, and lets the VMM's user read its image and write that log, and nothing else that lies there.
fn chown_vmm_files(vmm_user: Option<u32>, initrd: &Path, serial: &Path) -> io::Result<()> {
    let _ = fs::remove_file(serial);
    fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(serial)?;
    for file in [initrd, serial] {
        chown(file, vmm_user, vmm_user)?;
    }
    Ok(())
}
