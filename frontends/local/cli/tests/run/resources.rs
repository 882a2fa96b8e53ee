//! The cost of a microVM's boot, and the memory and disk space that it takes from the host.

use std::fs;

use nova_testkit::oci::busybox;
use nova_testkit::wait_until_within;

use crate::common::{Host, TIMEOUT};
use crate::vm_cost::{BootCost, allocated_mib, guest_ram_mib};

/// Debian's Linux 6.12 takes 1,310 under QEMU 7.2, and the margin is for their updates.
const MAX_MILLION_INSTRUCTIONS: f64 = 1400.0;
/// In the guest's seconds. A missing RTC takes 1.
const MAX_TIMED_WAITS: f64 = 0.1;

#[test]
#[ignore = "variants: needs the tools of nova"]
fn boot_is_short_and_randomized() {
    // The size of the real programs depends on the build profile.
    let programs = tempfile::tempdir().unwrap();
    for name in ["nova-init", "nova-relay"] {
        fs::copy("/bin/true", programs.path().join(name)).unwrap();
    }

    let cost = BootCost::measure(programs.path());
    println!("{cost:?}");
    assert!(cost.million_instructions < MAX_MILLION_INSTRUCTIONS);
    assert!(cost.timed_waits < MAX_TIMED_WAITS);
    assert!(cost.has_kaslr);
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn returns_memory_and_disk_space() {
    let Some(host) = Host::enter(&returns_memory_and_disk_space).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name app -v data:/data {image} sleep 1d"));

    // The kernel is tainted by unsigned modules, so the agent has stripped them.
    host.nova("exec app grep -q E /sys/module/virtio_balloon/taint");

    host.nova("exec app fallocate -l 200M /dev/shm/file");
    let peak = guest_ram_mib();
    host.nova("exec app rm /dev/shm/file");
    wait_until_within(TIMEOUT, "the memory is returned", || guest_ram_mib() < peak - 150.0);

    let volume = host.nova_home().join("volumes/data.ext4");
    host.nova("exec app dd if=/dev/zero of=/data/file bs=1M count=32 conv=fsync");
    let peak = allocated_mib(&volume);
    host.nova("exec app rm /data/file");
    host.nova("kill app");
    host.nova("wait app");
    assert!(allocated_mib(&volume) < peak - 30.0);
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn explains_oom_kill() {
    let Some(host) = Host::enter(&explains_oom_kill).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));

    // As in most builds, the victim is a child of the main process.
    let script = "dd if=/dev/zero bs=100M count=1 | dd of=/dev/null bs=100M iflag=fullblock; exit 3";
    let error = host.error(&format!("run --name job -m 256m {image} sh -c '{script}'"));
    assert!(error.contains("job ran out of memory") && error.contains("256 MiB with `nova run --memory`"), "{error}");
    assert_eq!(host.workload("job")["is_oom_killed"], true);
    assert!(host.nova("ps --all").contains("job ran out of memory"));

    host.error(&format!("run --name control --isolation container {image} sh -c 'exit 137'"));
    assert_eq!(host.workload("control")["is_oom_killed"], false);
}
