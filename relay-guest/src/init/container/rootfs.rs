//! Assembles the container's root: the overlay, the generated files in `/etc`, and all mounts except `/proc`, `/sys` and
//! `/dev`.
//!
//! The mounts are made here instead of by the runtime, so that `nova-init` sees the same files as the container and can
//! check where the image's symlinks lead each target.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nova_linux::files::{create_world_readable, proc_fd_path};
use nova_linux::root_dir::{Lookup, RootDir};
use nova_proto::container::{ContainerConfig, Mount, MountSource, RootFs, Storage, VOLUME_DATA_DIR};
use nova_proto::guest::GuestConfig;
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::error::{ProcessError, failed_to};
use super::user::User;
use super::{reclaim, settings, volume};
use crate::init::environment::render_hosts;
use crate::relay::capture::RESOLVER;
use crate::shim::elf;
use crate::shim::exec::{ExecOptions, executable_paths};
use crate::shim::socket::DEFAULT_SOCKET;
use crate::sys::set_mount_attributes;

/// A tmpfs that only root can enter. It holds all mounts and the runtime's state.
pub(super) const STATE_DIR: &str = "/run/nova/container";
/// The container's root, as seen by `nova-init`.
pub(super) const ROOT: &str = "/run/nova/container/root";
/// Path of `nova-shim` in the container. A mount point directly under `/` cannot be renamed or hidden.
pub(super) const SHIM: &str = "/.nova-shim";
/// Path of `nova-init` in a container that has the option `init`.
pub(super) const INIT: &str = "/.nova-init";
/// Paths that the image can neither redirect with a symlink nor cover with a volume.
const RESERVED: [&str; 5] = ["/proc", "/sys", "/dev", SHIM, INIT];
const IPV6_HOSTS: &str = "::1 localhost ip6-localhost ip6-loopback\n";

/// A mount whose source is ready.
struct PendingMount<'a> {
    /// Its position in the configuration.
    index: usize,
    mount: &'a Mount,
    source: File,
}

/// Mounts the container's root at [`ROOT`]. Blocks while volumes are initialized.
pub(super) fn prepare(config: &GuestConfig, container: &ContainerConfig) -> Result<(), ProcessError> {
    mount_new("tmpfs", "tmpfs", Path::new(STATE_DIR), MsFlags::empty(), "mode=0700")
        .map_err(failed_to(format_args!("mount {STATE_DIR}")))?;
    let root = mount_overlay(&container.root, config.is_guest_init)?;
    write_etc(&root, config, container)
        .map_err(failed_to("write the container's /etc/hosts, hostname and resolv.conf"))?;
    add_docker_files(&root);

    for path in RESERVED {
        // Fails on directories, which may stay.
        let _ = root.remove(Path::new(path));
    }

    // The runtime mounts a tmpfs there anyway.
    let mounts = container.mounts.iter().filter(|mount| !settings::is_shm(mount));

    // Volumes receive the image's files, so all sources are prepared before any mount hides those.
    let mut pending = Vec::new();
    for (index, mount) in mounts.enumerate() {
        let source = open_source(mount, &Path::new(STATE_DIR).join(format!("mount{index}")), &root, config);
        pending.push(PendingMount { index, mount, source: source.map_err(mount_error(&mount.target))? });
    }

    mount_parents_first(&root, pending)?;

    for (dir, is_read_only) in guest_dirs(config).map_err(failed_to("prepare the socket directory"))? {
        let source = create_world_readable(dir).and_then(|()| File::open(dir)).map_err(mount_error(dir))?;
        mount_in_root(&root, &source, dir, is_read_only).map_err(mount_error(dir))?;
    }

    if container.options.init {
        mount_init(&root).map_err(mount_error(Path::new(INIT)))?;
    }
    if config.syscalls {
        mount_shim(&root, &config.shim_program)
            .map_err(failed_to(format_args!("use {}", config.shim_program.display())))?;
    }
    if config.syscalls && config.is_guest_init {
        seal_runtime(&container.runtime).map_err(failed_to(format_args!("use {}", container.runtime.display())))?;
    }

    Ok(())
}

/// Mounts each program and loader of the syscall profile read-only over itself. Landlock permits a file whatever it
/// contains, so root could otherwise overwrite one between the check of its digest and the exec. Blocks.
pub(super) fn seal_programs(forwarder_uid: u32) -> Result<(), ProcessError> {
    let options = ExecOptions { socket: DEFAULT_SOCKET.to_owned(), forwarder_uid, forwarder_outside: false };
    let paths = executable_paths(&options)
        .map_err(|error| ProcessError { code: error.exit_code(), message: error.to_string() })?;

    // A program in a volume or a host directory can be changed from outside anyway.
    let root = RootDir::new(Path::new(ROOT)).map_err(failed_to("open the container's root"))?.without_mounts();
    for path in &paths {
        if let Ok(file) = root.open(path)
            && file.metadata().is_ok_and(|it| it.is_file())
        {
            bind(&file, &file, true).map_err(mount_error(path))?;
        }
    }

    Ok(())
}

/// Flushes and unmounts the disks and shares of a microVM.
pub(super) fn unmount() {
    nix::unistd::sync();
    reclaim::wait_for_discards();

    // Fails if nothing was mounted. The data is safe either way.
    let _ = umount2(STATE_DIR, MntFlags::MNT_DETACH);
}

/// Sets `nodev` on the container's root again. Runs as the runtime's `createContainer` hook, in the container's mount
/// namespace: crun remounts the root without its flags, and no device cgroup protects a process guest.
pub fn disable_devices() -> io::Result<()> {
    // crun fails the start if it cannot write the container's state to the hook.
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let mount = File::open(ROOT)?;
    set_mount_attributes(mount.as_fd(), MountAttrFlags::MOUNT_ATTR_NODEV, false)
}

/// Returns a detached copy of the mounts at and below `source`, with `attributes` set on all of them.
pub(super) fn clone_mounts(source: &File, attributes: MountAttrFlags) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = open_tree(source, "", flags | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?;
    set_mount_attributes(tree.as_fd(), attributes, true)?;
    Ok(tree)
}

fn mount_overlay(layers: &RootFs, is_vm: bool) -> Result<RootDir, ProcessError> {
    let image = Path::new(STATE_DIR).join("image");
    let writable = Path::new(STATE_DIR).join("writable");

    match &layers.image {
        Storage::Disk(serial) => mount_disk(serial, "squashfs", &image, MsFlags::MS_RDONLY, ""),
        storage => mount_storage(storage, &image),
    }
    .map_err(failed_to("mount the image"))?;

    let step = "mount the writable layer";
    mount_storage(&layers.writable, &writable).map_err(failed_to(step))?;
    for name in ["upper", "work"] {
        fs::create_dir_all(writable.join(name)).map_err(failed_to(step))?;
    }

    // A user namespace cannot set the default `trusted.*` attributes.
    // Without redirects, which `userxattr` also disables, the directory of a sealed program cannot be renamed.
    let xattrs = if is_vm { ",redirect_dir=off" } else { ",userxattr" };
    let image = image.display();

    let writable = writable.display();
    let options = format!("lowerdir={image},upperdir={writable}/upper,workdir={writable}/work,index=off{xattrs}");
    mount_new("overlay", "overlay", Path::new(ROOT), MsFlags::empty(), &options)
        .and_then(|()| RootDir::new(Path::new(ROOT)))
        .map_err(|error| {
            let hint = "the writable layer must be on a local file system such as ext4, XFS or Btrfs";
            failed_to("mount the container's root with overlayfs")(format!("{error}; {hint}"))
        })
}

fn write_etc(root: &RootDir, config: &GuestConfig, container: &ContainerConfig) -> io::Result<()> {
    let resolver =
        if config.relay.capture { format!("nameserver {RESOLVER}\noptions ndots:0\n") } else { String::new() };
    root.replace(Path::new("/etc/resolv.conf"), resolver.as_bytes())?;
    root.replace(Path::new("/etc/hostname"), format!("{}\n", config.hostnames()[0]).as_bytes())?;

    let hosts = render_hosts(config) + IPV6_HOSTS + &settings::extra_hosts(&container.options);
    root.replace(Path::new("/etc/hosts"), hosts.as_bytes())
}

/// Adds the files by which programs detect a container and list its mounts, unless the image has them.
fn add_docker_files(root: &RootDir) {
    let _ = root.create_file(Path::new("/.dockerenv"));
    if let Ok(etc) = root.open(Path::new("/etc")) {
        let _ = rustix::fs::symlinkat("/proc/mounts", etc, "mtab");
    }
}

/// Mounts the storage of `mount` at `dir`, and opens the part that the container gets.
fn open_source(mount: &Mount, dir: &Path, image: &RootDir, config: &GuestConfig) -> io::Result<File> {
    match &mount.source {
        MountSource::Volume(storage) => {
            mount_storage(storage, dir)?;
            open_volume(mount, dir, image)
        }
        MountSource::Bind { storage, file } => {
            mount_storage(storage, dir)?;
            RootDir::new(dir)?.open(Path::new(file.as_deref().unwrap_or("/")))
        }
        MountSource::Null => File::open("/dev/null"),
        MountSource::Workspace(storage) => {
            mount_storage(storage, dir)?;

            // For a microVM, the host's file server maps the owner. An unknown user is reported at the start.
            let user = config.container.as_ref().and_then(|container| container.process.user.as_deref());
            if let Storage::Directory(_) = storage
                && let Ok(user) = User::find(user, image)
            {
                volume::give_to(dir, &user)?;
            }
            File::open(dir)
        }
        MountSource::Tmpfs => {
            let options = &mount.options.tmpfs;
            let mut flags = MsFlags::empty();
            flags.set(MsFlags::MS_NOEXEC, !options.exec);
            flags.set(MsFlags::MS_NOSUID, !options.suid);

            mount_new("tmpfs", "tmpfs", dir, flags, &settings::tmpfs_data(config, options))?;
            File::open(dir)
        }
    }
}

/// Initializes the volume that is mounted at `dir`, and opens its data. A microVM that shares the volume can put a
/// symlink anywhere in `dir`, at any time.
fn open_volume(mount: &Mount, dir: &Path, image: &RootDir) -> io::Result<File> {
    let options = &mount.options;
    let is_copied = !options.nocopy && options.subpath.is_none();
    let template = if is_copied { volume::find_template(image, &mount.target)? } else { None };

    let without_symlinks = clone_mounts(&File::open(dir)?, MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW)?;
    volume::prepare(&proc_fd_path(&without_symlinks), template.as_ref())?;

    let data = RootDir::new(dir)?.open(Path::new(VOLUME_DATA_DIR))?;
    let Some(subpath) = &options.subpath else { return Ok(data) };
    let opened = RootDir::new(&proc_fd_path(&data))?.open(subpath);
    opened.map_err(|error| io::Error::other(format!("subpath {subpath:?}: {error}; create it in the volume first")))
}

/// Returns the guest's directories that appear in the container under the same path, and whether each is read-only.
fn guest_dirs(config: &GuestConfig) -> io::Result<Vec<(&Path, bool)>> {
    let mut dirs: Vec<_> = config.trust_dir.iter().chain(&config.egress_dir).map(|dir| (dir.as_path(), true)).collect();
    if config.has_sockets() {
        chown(&config.relay.socket_dir, None, config.socket_group())?;
        dirs.push((&config.relay.socket_dir, false));
    }
    Ok(dirs)
}

/// Orders the mounts by where symlinks lead their targets, so that none hides another. Of those with the same real
/// target, the last in the configuration applies.
fn mount_parents_first(root: &RootDir, mut pending: Vec<PendingMount<'_>>) -> Result<(), ProcessError> {
    let mut mounted = BTreeMap::<PathBuf, usize>::new();
    let mut shares = Vec::new();
    while !pending.is_empty() {
        // Each mount can add or hide symlinks.
        let lookups: Vec<_> = pending.iter().map(|next| root.trace(&next.mount.target)).collect();
        let next = lookups.iter().position(|lookup| !crosses_other_target(lookup, &lookups)).unwrap_or(0);
        let PendingMount { index, mount, source } = pending.remove(next);
        let real = &lookups[next].end;

        if mounted.get(real).is_some_and(|other| *other > index) {
            continue;
        }

        // There is nothing to hide, and the mount point would be a new file on the host.
        let is_in_share = shares.iter().any(|share| real.starts_with(share));
        if mount.source == MountSource::Null && is_in_share && is_missing(root, &mount.target) {
            continue;
        }

        mount_in_root(root, &source, &mount.target, mount.read_only).map_err(mount_error(&mount.target))?;
        if let Some(hidden) = mounted.keys().find(|other| *other != real && other.starts_with(real)) {
            let message = format!("a symlink makes it hide the mount at {hidden:?}; choose another target");
            return Err(mount_error(&mount.target)(io::Error::other(message)));
        }

        mounted.insert(real.clone(), index);
        if matches!(mount.source, MountSource::Bind { .. }) {
            shares.push(real.clone());
        }
    }

    Ok(())
}

fn is_missing(root: &RootDir, path: &Path) -> bool {
    root.open(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn crosses_other_target(lookup: &Lookup, all: &[Lookup]) -> bool {
    all.iter().any(|other| !std::ptr::eq(other, lookup) && lookup.dirs.contains(&other.end))
}

fn mount_in_root(root: &RootDir, source: &File, target: &Path, is_read_only: bool) -> io::Result<()> {
    let mount_point = if source.metadata()?.is_dir() { root.create_dir(target)? } else { root.create_file(target)? };
    let resolved = root.path_of(&mount_point)?;
    if resolved.parent().is_none() || RESERVED.iter().any(|reserved| resolved.starts_with(reserved)) {
        return Err(io::Error::other(format!("{} is reserved; choose another target", resolved.display())));
    }
    if source.metadata()?.is_dir() != mount_point.metadata()?.is_dir() {
        return Err(io::Error::other("only one of the source and the target is a directory"));
    }

    // It may be the host's, whose mode must not change. A device stays writable on a read-only mount.
    if is_null_device(source)? {
        return attach(clone_mounts(source, MountAttrFlags::MOUNT_ATTR_RDONLY)?, &mount_point);
    }
    bind(source, &mount_point, is_read_only)
}

fn is_null_device(file: &File) -> io::Result<bool> {
    let metadata = file.metadata()?;
    Ok(metadata.file_type().is_char_device() && metadata.rdev() == rustix::fs::makedev(1, 3))
}

fn mount_init(root: &RootDir) -> io::Result<()> {
    let program = File::open(std::env::current_exe()?)?;
    bind(&program, &root.create_file(Path::new(INIT))?, true)
}

/// Covers the runtime with a read-only copy on ramfs. From tmpfs, even a read-only one, crun re-executes itself from a
/// memfd, which `vm.memfd_noexec` forbids under syscall supervision.
fn seal_runtime(runtime: &Path) -> io::Result<()> {
    let dir = Path::new(STATE_DIR).join("sealed");
    mount_new("ramfs", "ramfs", &dir, MsFlags::empty(), "mode=0700")?;
    fs::copy(runtime, dir.join("runtime"))?;
    bind(&File::open(dir.join("runtime"))?, &File::open(runtime)?, true)
}

fn mount_shim(root: &RootDir, path: &Path) -> io::Result<()> {
    let shim = File::open(path)?;
    if elf::loader(&shim).is_some() {
        return Err(io::Error::other(
            "nova-shim is dynamically linked, so the image's libraries would run before the syscall filter is \
             installed; install a statically linked nova-shim",
        ));
    }

    bind(&shim, &root.create_file(Path::new(SHIM))?, true)
}

fn mount_storage(storage: &Storage, target: &Path) -> io::Result<()> {
    match storage {
        // The disk is a sparse file, so its inode tables already read as zeros, and discards make it shrink.
        Storage::Disk(serial) => mount_disk(serial, "ext4", target, MsFlags::empty(), "noinit_itable,discard"),
        Storage::Share(tag) => mount_new("virtiofs", tag, target, MsFlags::empty(), ""),
        Storage::Directory(path) => {
            if Path::new(STATE_DIR).starts_with(path.canonicalize()?) {
                return Err(io::Error::other(format!("{} contains the guest's own files", path.display())));
            }
            fs::create_dir(target)?;
            bind(&File::open(path)?, &File::open(target)?, false)
        }
    }
}

fn mount_disk(serial: &str, fs_type: &str, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
    let has_serial = |disk: &PathBuf| fs::read_to_string(disk.join("serial")).is_ok_and(|text| text.trim() == serial);
    let disk = fs::read_dir("/sys/block")?.flatten().map(|entry| entry.path()).find(has_serial);
    let name = disk.as_deref().and_then(Path::file_name).ok_or_else(|| {
        io::Error::other(format!("no disk has the serial number {serial:?}; the guest kernel needs virtio_blk"))
    })?;
    mount_new(fs_type, &format!("/dev/{}", name.display()), target, flags, options)
}

/// Mounts a file system. Like [`bind`], it sets `nodev`: an image can contain device nodes for the guest's or the host's
/// disks and memory.
fn mount_new(fs_type: &str, source: &str, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    Ok(mount(Some(source), target, Some(fs_type), flags | MsFlags::MS_NODEV, Some(options))?)
}

fn bind(source: &File, target: &File, is_read_only: bool) -> io::Result<()> {
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, is_read_only);
    attach(clone_mounts(source, attributes)?, target)
}

fn attach(tree: OwnedFd, target: &File) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", target, "", flags)?)
}

fn mount_error(target: &Path) -> impl FnOnce(io::Error) -> ProcessError {
    failed_to(format!("mount {target:?} in the container"))
}
