//! Builds the VM's root filesystem as an initramfs. It holds our programs, plus QEMU, the kernel and the modules for
//! the nested guests.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::node_vm::{BIN_DIR, CONFIG_DIR, GUEST_BIN_DIR};
use nova_images::cpio::Archive;
use nova_images::{ModuleFormat, add_modules, add_program};

use super::files;

/// Init script that mounts filesystems, loads modules and runs the checks.
const INIT: &str = include_str!("init.sh");
/// Path at which the node agent expects busybox.
const BUSYBOX: &str = "/bin/busybox";
/// Directories to search for iproute2's `ip`. The busybox applet cannot link network namespaces.
const IP_DIRS: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/bin"];
/// Replacement for `ldd`, which the node agent runs. The real script needs bash.
const LDD: &str = "#!/bin/sh\nexec /lib64/ld-linux-x86-64.so.2 --list \"$1\"\n";
/// QEMU's TCG accelerator, if it is built as a module.
const TCG_MODULE: &str = "/usr/lib/x86_64-linux-gnu/qemu/accel-tcg-x86_64.so";
/// Firmware that QEMU needs for a microVM, and the directories to search for it.
const FIRMWARE: [&str; 2] = ["bios-microvm.bin", "linuxboot_dma.bin"];
const FIRMWARE_DIRS: [&str; 2] = ["/usr/share/qemu", "/usr/share/seabios"];
/// Kernel modules for the guests, for vhost-vsock, and for veth links.
const MODULES: [&str; 11] = [
    "veth",
    "virtio_ring",
    "virtio",
    "virtio_mmio",
    "tun",
    "vsock",
    "vmw_vsock_virtio_transport_common",
    "vmw_vsock_virtio_transport",
    "vhost_iotlb",
    "vhost",
    "vhost_vsock",
];

/// Writes the initramfs to `file`, taking the node's files from `dir`.
pub(crate) fn build(stage: &Artifacts, dir: &Path, file: &Path) -> anyhow::Result<()> {
    let mut archive = Archive::default();
    for empty in ["proc", "sys", "run", "var", "etc"] {
        archive.dir(empty, 0o755);
    }

    archive.dir("tmp", 0o1777);
    archive.character_device("dev/console", 0o600, 5, 1);
    archive.character_device("dev/null", 0o666, 1, 3);
    archive.file("init", 0o755, INIT);
    archive.file("usr/bin/ldd", 0o755, LDD);
    add_program(&mut archive, Path::new(BUSYBOX), archive_path(BUSYBOX))?;
    archive.link("bin/sh", "busybox");
    let ip = IP_DIRS.map(|dir| Path::new(dir).join("ip")).into_iter().find(|ip| ip.is_file());
    add_program(&mut archive, &ip.context("ip not found; install iproute2")?, "usr/bin/ip")?;
    add_our_programs(&mut archive, stage)?;

    for name in files::FILE_NAMES {
        archive.file(&format!("{}/{name}", archive_path(CONFIG_DIR)), 0o644, fs::read(dir.join(name))?);
    }

    add_qemu(&mut archive, stage.qemu.as_deref().context("QEMU not found")?)?;
    add_kernel(&mut archive, stage)?;
    let mut out = std::io::BufWriter::new(fs::File::create(file)?);
    archive.write(&mut out)?;
    std::io::Write::flush(&mut out).context("failed to write the image")
}

fn add_our_programs(archive: &mut Archive, stage: &Artifacts) -> anyhow::Result<()> {
    for program in ["nova-supervisor", "nova-agent", "nova-lab", "nova-scenario"] {
        add_program(archive, &stage.binary(program), &format!("{}/{program}", archive_path(BIN_DIR)))?;
    }

    for program in ["nova-init", "nova-relay"] {
        add_program(archive, &stage.binary(program), &format!("{}/{program}", archive_path(GUEST_BIN_DIR)))?;
    }

    archive.link(&format!("{}/nova-lab", archive_path(GUEST_BIN_DIR)), "../nova-lab");
    Ok(())
}

fn add_qemu(archive: &mut Archive, qemu: &Path) -> anyhow::Result<()> {
    add_program(archive, qemu, "usr/bin/qemu-system-x86_64")?;
    if let Ok(emulator) = fs::read(TCG_MODULE) {
        archive.file(archive_path(TCG_MODULE), 0o644, emulator);
    }

    for name in FIRMWARE {
        let found = FIRMWARE_DIRS.iter().find_map(|dir| fs::read(Path::new(dir).join(name)).ok());
        archive.file(
            &format!("usr/share/qemu/{name}"),
            0o644,
            found.with_context(|| format!("firmware {name} not found"))?,
        );
    }

    Ok(())
}

/// Adds the kernel and modules at the paths where the node agent looks by default.
fn add_kernel(archive: &mut Archive, stage: &Artifacts) -> anyhow::Result<()> {
    let kernel = stage.kernel.as_deref().context("kernel not found")?;
    let modules = stage.modules.as_deref().context("kernel modules not found")?;
    let name = |path: &Path| {
        path.file_name().map(|name| PathBuf::from(name).display().to_string()).context("path has no file name")
    };
    archive.file(&format!("boot/{}", name(kernel)?), 0o644, fs::read(kernel)?);
    let modules_dir = format!("lib/modules/{}", name(modules)?);
    add_modules(archive, modules, &MODULES, ModuleFormat::Original, &format!("{modules_dir}/kernel"))?;
    let built_in = fs::read(modules.join("modules.builtin")).unwrap_or_default();
    archive.file(&format!("{modules_dir}/modules.builtin"), 0o644, built_in);
    Ok(())
}

/// Converts an absolute path in the VM to its name in the archive.
fn archive_path(path: &str) -> &str {
    path.trim_start_matches('/')
}
