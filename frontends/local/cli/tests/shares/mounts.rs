//! Changes to the host's mounts while a workload with a share runs.

use std::fs;

use nova_testkit::oci::busybox;

use crate::common::{Host, sh};

#[test]
#[ignore = "needs root and nova tools"]
fn container_follows_only_unmounts() {
    let Some(host) = Host::enter(&container_follows_only_unmounts).map(Host::rootless) else { return };
    check_propagation(&host, "container");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn microvm_follows_only_unmounts() {
    let Some(host) = Host::enter(&microvm_follows_only_unmounts).map(Host::rootless) else { return };
    check_propagation(&host, "microvm");
}

fn check_propagation(host: &Host, isolation: &str) {
    // systemd makes a host's mounts shared.
    sh("mount --make-rshared /mnt; mkdir /mnt/removable; mount -t tmpfs removable-disk /mnt/removable");
    host.script("mkdir -p data/later");
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name app --isolation {isolation} -v ./data:/data {image} sleep 1000"));
    host.nova("exec app true");

    // A copy of the mount would keep the disk in use, with unwritten data, although `umount` has succeeded.
    sh("umount /mnt/removable");
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let read = |name| fs::read_to_string(process.path().join(name)).unwrap_or_default();
        assert!(!read("mountinfo").contains("removable-disk"), "{}", read("cmdline"));
    }

    sh(&format!("cd {}/data; mount -t tmpfs later later; touch later/private", host.dir().display()));
    assert_eq!(host.nova("exec app ls /data/later"), "");
}
