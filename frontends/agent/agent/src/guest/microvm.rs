//! QEMU microVM guests.
//!
//! QEMU runs without a NIC, in a [jail](Jail) and, if VMM users are configured, as a per-pod user. Its vsock is served by
//! the kernel or by a `vhost-device-vsock` process in a jail of its own.
//!
//! ```text
//! --vsock device   supervisor == <guest root>/<pod>/v.sock ==> vhost-device-vsock == vhost-user ==> QEMU
//! --vsock kernel   supervisor == AF_VSOCK, the guest's CID ==> kernel == /dev/vhost-vsock ==> QEMU
//! ```

use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_images::{BaseImage, ImageSpec, Machine};
use nova_launcher::{Jail, Launch, QEMU_SANDBOX, Role};
use nova_proto::guest::HostLink;
use tokio::sync::{Mutex, OnceCell};

use super::accel::{AccelPolicy, AccelSelector};
use super::boot_socket::BootSocket;
use super::capacity::LinkCapacity;
use super::config::GuestEnvironment;
use super::image::DeviceSource;
use super::vm_config::{VmConfig, VmSize, bus};
use super::{
    Accel, BootSpec, Guest, GuestError, config_bytes, io_error, off_thread, serial, virtiofs, wait_for_socket,
};
use crate::children::ManagedProcess;

/// Guest CID used with `vhost-device-vsock`. It is private to that process, so all guests can share it.
const DEVICE_GUEST_CID: u32 = 3;
/// The kernel's vhost vsock device. Restricted to root because it can reach every guest.
const VHOST_VSOCK: &str = "/dev/vhost-vsock";
/// A lower bound on the memory that the guest kernel reserves.
const KERNEL_MIB: u64 = 48;
/// The `microvm` machine has 24 virtio-mmio slots, but a guest hangs at boot if all are used (QEMU 7.2).
/// `virt` has 32.
const MAX_DEVICES: usize = 23;
/// The vsock device and the balloon.
const FIXED_DEVICES: usize = 2;
/// Relay startup timeout, in seconds. The VM may be emulated or nested.
const READY_TIMEOUT_S: u32 = 300;

/// The vsock implementation used by microVMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VsockBackend {
    /// One `vhost-device-vsock` process per guest. Supervisors identify guests by socket.
    Device(PathBuf),
    /// The host kernel. Supervisors identify guests by CID.
    Kernel,
}

/// Host programs and settings for microVM guests.
#[derive(Debug, Clone)]
pub(crate) struct MicrovmOptions {
    /// Path of the agent binary, which acts as the launcher.
    pub self_exe: PathBuf,
    /// Path of QEMU for the host's architecture.
    pub qemu: PathBuf,
    pub vsock: VsockBackend,
    pub kernel: PathBuf,
    pub machine: Machine,
    pub accel: AccelPolicy,
}

/// The microVM backend. All guests on a node share one kernel.
#[derive(Debug)]
pub(crate) struct Microvm {
    options: MicrovmOptions,
    image: ImageSpec,
    /// The initramfs of bare apps.
    base: OnceCell<BaseImage>,
    base_path: PathBuf,
    /// Held while the cached initramfs of containers is built or copied.
    lean: Mutex<()>,
    accel: AccelSelector,
}

/// The disks and shares of one VM.
#[derive(Default)]
struct Storage {
    args: Vec<String>,
    disks: Vec<(PathBuf, bool)>,
    /// The sockets of the helpers.
    sockets: Vec<PathBuf>,
    helpers: Vec<ManagedProcess>,
}

impl Microvm {
    /// Checks KVM, and builds the base image in `run_dir`. On a node that `runs_images`, the first bare app builds it
    /// instead, so that its tools are not required.
    ///
    /// # Errors
    /// Fails if a required program or image component is missing.
    pub(crate) fn prepare(
        mut options: MicrovmOptions,
        image: ImageSpec,
        run_dir: &Path,
        runs_images: bool,
    ) -> Result<Self, GuestError> {
        let vsock = match &options.vsock {
            VsockBackend::Device(program) => (program.as_path(), "install it, or set --vhost-device-vsock"),
            VsockBackend::Kernel => (Path::new(VHOST_VSOCK), "`modprobe vhost_vsock`, or use --vsock device"),
        };
        for (path, remedy) in [(options.qemu.as_path(), "install it, or set --qemu"), vsock] {
            if !path.exists() {
                return Err(GuestError::Program(format!("{} is missing: {remedy}", path.display())));
            }
        }

        let base_path = run_dir.join("base.cpio");
        let base = if runs_images { None } else { Some(image.build(&base_path)?) };

        if let Err(error) = fs::File::open(&options.kernel) {
            let message = format!("cannot read the guest kernel {} ({error})", options.kernel.display());
            return Err(GuestError::Program(format!("{message}: specify one with --kernel")));
        }
        options.kernel =
            readable_copy(&options.kernel, &run_dir.join("kernel")).map_err(io_error("copy", &options.kernel))?;

        let accel = AccelSelector::new(options.accel, options.qemu.clone())?;
        tracing::info!(accel = ?accel.available(), machine = ?options.machine, "microVM backend ready");

        Ok(Self { options, image, base: OnceCell::new_with(base), base_path, lean: Mutex::default(), accel })
    }

    /// Returns the files required to start any guest.
    pub(super) fn required_files(&self) -> Vec<PathBuf> {
        let MicrovmOptions { self_exe, qemu, vsock, kernel, .. } = &self.options;
        let vsock = match vsock {
            VsockBackend::Device(program) => program.clone(),
            VsockBackend::Kernel => VHOST_VSOCK.into(),
        };

        let mut files = vec![self_exe.clone(), qemu.clone(), kernel.clone()];
        if let Some(base) = self.base.get() {
            files.push(base.file.clone());
        }
        files.push(vsock);
        files
    }

    pub(super) fn accel(&self) -> &AccelSelector {
        &self.accel
    }

    pub(super) fn vsock(&self) -> &VsockBackend {
        &self.options.vsock
    }

    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        boot.require_command()?;
        let accel = self.accel.select(boot).await?;

        let private_dir = &boot.dirs.private;
        let initrd = private_dir.join("initrd.cpio");
        self.write_initrd(boot, &initrd).await?;

        let uplink = boot.dirs.vmm_dir().join("vhost.sock");
        let serial = boot.dirs.console_log();
        chown_vmm_files(boot.vmm_user, &initrd, &serial)
            .map_err(io_error("grant the VMM user access to files in", private_dir))?;

        let backend = match &self.options.vsock {
            VsockBackend::Device(program) => self.serve_vsock(program, boot, &uplink).await?,
            VsockBackend::Kernel => Vec::new(),
        };

        let Storage { args, disks, sockets, helpers } = self.storage(boot).await?;
        let monitor = boot.launch_monitor(&self.options.self_exe)?;

        let mut jail = self.qemu_jail(accel, boot.vmm_user);
        jail.read(&initrd);
        jail.write(&serial);
        for socket in sockets {
            jail.read(socket);
        }
        if boot.cid.is_none() {
            jail.read(&uplink);
        }

        let devices = [self.vsock_device(boot.cid, &uplink), args].concat();
        let command = self.qemu(accel, &boot.placement.guest, &initrd, devices, &serial);
        let mut launch = Launch::with_private_network(command).in_jail(jail).with_disks(disks);
        if boot.cid.is_some() {
            launch = launch.with_device(Path::new(VHOST_VSOCK));
        }

        let qemu = boot.launch(super::QEMU, &self.options.self_exe, launch, "qemu.log")?;
        let watcher = serial::watch(&serial, boot.container.is_some());
        let waker = boot.wake_monitor_when_ready(&serial);
        let children = [qemu].into_iter().chain(monitor).chain(backend).chain(helpers).chain([watcher]).chain(waker);
        Ok(Guest { children: children.collect(), sandbox: None })
    }

    /// Returns a jail with the files that QEMU needs for any guest.
    fn qemu_jail(&self, accel: Accel, user: Option<u32>) -> Jail {
        let mut jail = Jail::new(Role::Vmm, user);
        jail.read(&self.options.kernel);
        if accel == Accel::Kvm {
            jail.device("/dev/kvm");
        }

        if let Ok(program) = self.options.qemu.canonicalize() {
            jail.qemu(&program);
        }

        jail
    }

    async fn write_initrd(&self, boot: &BootSpec<'_>, initrd: &Path) -> Result<(), GuestError> {
        let image = self.image.clone();
        let (base, _lock) = match boot.container {
            Some(container) => {
                let crun = container.crun.clone();
                let dir = container.cache_dir.clone();
                let lock = self.lean.lock().await;
                let base = off_thread(move || Ok(image.build_lean(&crun, &dir)?)).await?;
                (base, Some(lock))
            }
            None => {
                let file = self.base_path.clone();
                let base = self.base.get_or_try_init(|| off_thread(move || Ok(image.build(&file)?))).await?;
                (base.clone(), None)
            }
        };

        // A nested container can write to /proc/bus/pci, and so program a device's DMA.
        if boot.container.is_some_and(|it| it.config.options.nested) && matches!(self.options.machine, Machine::Q35) {
            return Err(GuestError::Placement("`nested` needs a VM without PCI: use --machine microvm".to_owned()));
        }

        // The kernel unpacks the archive into half of the memory that it and the archive leave.
        let needed_mib = KERNEL_MIB + base.file.metadata().map_or(0, |meta| (3 * meta.len()) >> 20);
        if boot.container.is_some() && u64::from(boot.placement.guest.memory_mib) < needed_mib {
            return Err(GuestError::Placement(format!(
                "the VM cannot boot: give it more than {needed_mib} MiB of memory"
            )));
        }

        let config = config_bytes(boot, self.guest_env(&base))?;
        base.write_with_pod_segment(&config, initrd)?;
        Ok(())
    }

    /// Starts virtiofsd for each of the container's shares, and describes them and its disks to QEMU.
    async fn storage(&self, boot: &BootSpec<'_>) -> Result<Storage, GuestError> {
        let mut storage = Storage::default();
        let bus = bus(self.options.machine);
        let devices = boot.container.map_or(&[][..], |container| &container.devices);
        if FIXED_DEVICES + devices.len() > MAX_DEVICES {
            // The image and the writable layer take two more slots.
            let message = format!("a microVM has at most {} volumes and host mounts", MAX_DEVICES - FIXED_DEVICES - 2);
            return Err(GuestError::Placement(format!("{message}: share a common parent directory")));
        }

        for device in devices {
            let name = &device.name;
            match &device.source {
                DeviceSource::Disk { path, read_only } => {
                    // QEMU's default cache mode passes the guest's flushes to the host's disk.
                    let set = storage.disks.len();
                    let mode = if *read_only { "read-only=on" } else { "discard=unmap" };
                    let file = format!("driver=file,node-name={name},filename=/dev/fdset/{set},{mode}");
                    let disk = format!("virtio-blk-{bus},drive={name},serial={name},werror=report");
                    storage.args.extend(["-blockdev".into(), file, "-device".into(), disk]);
                    storage.disks.push((path.clone(), *read_only));
                }
                DeviceSource::Share { share, owner, app_uid } => {
                    let exe = &self.options.self_exe;
                    let (helper, socket) = virtiofs::serve(boot, exe, name, share, *owner, *app_uid).await?;
                    let chardev = format!("socket,id={name},path={}", escape(&socket));
                    let device = format!("vhost-user-fs-{bus},chardev={name},tag={name}");
                    storage.args.extend(["-chardev".into(), chardev, "-device".into(), device]);
                    storage.sockets.push(socket);
                    storage.helpers.push(helper);
                }
                DeviceSource::Directory(_) => {}
            }
        }

        Ok(storage)
    }

    /// Starts `vhost-device-vsock` between the pod's hybrid socket and `uplink`, which QEMU connects to, and hides the
    /// hybrid socket.
    async fn serve_vsock(
        &self,
        program: &Path,
        boot: &BootSpec<'_>,
        uplink: &Path,
    ) -> Result<Vec<ManagedProcess>, GuestError> {
        let _ = fs::remove_file(uplink);
        let socket = boot.dirs.shared.join(&boot.placement.socket_file);
        let command = vec![
            program.display().to_string(),
            format!("--guest-cid={DEVICE_GUEST_CID}"),
            format!("--socket={}", uplink.display()),
            format!("--uds-path={}", socket.display()),
        ];

        let mut jail = Jail::new(Role::VsockBackend, boot.vmm_user);
        jail.write(&boot.dirs.shared);
        jail.write(boot.dirs.vmm_dir());

        let device = Launch::with_private_network(command).in_jail(jail);
        let vhost = boot.launch("vhost-device-vsock", &self.options.self_exe, device, "vhost.log")?;
        wait_for_socket(uplink, &vhost).await?;
        wait_for_socket(&socket, &vhost).await?;

        let boot_socket = BootSocket::new(boot.dirs, &boot.placement.socket_file);
        boot_socket.hide().map_err(io_error("rename", &socket))?;
        match boot_socket.publish_when_ready() {
            Some(publisher) => Ok(vec![publisher, vhost]),
            None => Ok(vec![vhost]),
        }
    }

    fn guest_env(&self, base: &BaseImage) -> GuestEnvironment {
        GuestEnvironment {
            link: HostLink::Vsock { host_cid: 2 },
            modules: base.modules.clone(),
            is_guest_init: true,
            separate_users: true,
            has_tun: true,
            bin_dir: "/nova".into(),
            ready_timeout_s: READY_TIMEOUT_S,
            capacity: LinkCapacity::Uncapped,
            is_kernel_vsock: self.options.vsock == VsockBackend::Kernel,
        }
    }

    /// Returns the QEMU arguments for the vsock device. The kernel device is passed as stdin because the VMM user
    /// cannot open it.
    fn vsock_device(&self, cid: Option<u32>, uplink: &Path) -> Vec<String> {
        let bus = bus(self.options.machine);
        match cid {
            Some(cid) => vec!["-device".into(), format!("vhost-vsock-{bus},guest-cid={cid},vhostfd=0")],
            None => vec![
                "-chardev".into(),
                format!("socket,id=uplink,path={}", escape(uplink)),
                "-device".into(),
                format!("vhost-user-vsock-{bus},chardev=uplink"),
            ],
        }
    }

    fn qemu(
        &self,
        accel: Accel,
        guest: &nova_model::Launch,
        initrd: &Path,
        devices: Vec<String>,
        serial: &Path,
    ) -> Vec<String> {
        let size = VmSize::of_guest(guest, accel, VmSize::of_host());
        let config = VmConfig { machine: self.options.machine, accel, size, module_format: self.image.module_format };

        let mut args = vec![self.options.qemu.display().to_string()];
        args.extend(["-sandbox", QEMU_SANDBOX].map(String::from));
        args.extend(accel.qemu_args().map(String::from));
        args.extend(config.machine_args());

        args.extend(devices);
        args.extend(["-chardev".into(), format!("file,id=console,path={}", escape(serial))]);
        args.extend(["-serial", "chardev:console"].map(String::from));
        args.extend(["-kernel".into(), self.options.kernel.display().to_string()]);
        args.extend(["-initrd".into(), initrd.display().to_string()]);
        args.extend(["-append".into(), format!("{} -- --config /nova/guest.json", config.kernel_parameters())]);
        args
    }
}

/// Escapes a path for a QEMU option, in which a comma starts the next key.
fn escape(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

/// Copies the kernel to a world-readable file, since VMM users may not have access to the original.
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
