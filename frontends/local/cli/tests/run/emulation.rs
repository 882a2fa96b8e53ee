//! Hosts without working KVM. The `kvm` group covers those with it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use nova_testkit::oci::busybox;

use crate::common::{Host, Output};

/// A QEMU whose KVM works once after `/mnt/user/works` is created.
const QEMU_STUB: &str = "#!/bin/sh\nrm /mnt/user/works 2> /dev/null && exit\necho 'stub: busy' >&2; exit 1\n";

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_emulation_without_opt_in() {
    let Some(host) = Host::enter(&refuses_emulation_without_opt_in).map(without_kvm) else { return };
    fs::write("/mnt/tools/qemu-system-x86_64", QEMU_STUB).unwrap();
    fs::set_permissions("/mnt/tools/qemu-system-x86_64", Permissions::from_mode(0o755)).unwrap();
    let image = busybox().write(&host.dir().join("busybox"));
    let run = format!("run -d {image} true");

    // The command that starts the node cannot opt in for a workload.
    host.nova("node start");

    let output = nova_without_variable(&host, &run);
    assert_ne!(output.code, Some(0), "{output:?}");
    for text in ["stub: busy", "container", "--allow-emulation"] {
        assert!(output.stderr.contains(text), "{output:?}");
    }
    assert_eq!(host.nova("ps --all --quiet"), "");
    assert_eq!(host.json("images --json"), serde_json::json!([]), "the check precedes the pull");

    // KVM fails between the command's check and the boot, as it may before any restart.
    fs::write("/mnt/user/works", "").unwrap();
    let output = nova_without_variable(&host, &run);
    assert!(output.stderr.contains("failed to start") && output.stderr.contains("KVM does not work"), "{output:?}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn reports_emulated_microvm() {
    let Some(host) = Host::enter(&reports_emulated_microvm).map(without_kvm) else { return };
    let image = busybox().write(&host.dir().join("busybox"));

    let output = nova_without_variable(&host, &format!("run -d --name job --allow-emulation {image} sleep 1d"));
    assert!(output.code == Some(0) && output.stderr.contains("not a security boundary"), "{output:?}");
    assert_eq!(host.workload("job")["accel"], "tcg");
    assert!(host.nova("ps").contains("emulated"));

    let report = nova_without_variable(&host, "doctor").stdout;
    assert!(report.contains("FAIL  KVM") && report.contains("fix: nova restart job"), "{report}");
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn only_creation_needs_opt_in() {
    let Some(host) = Host::enter(&only_creation_needs_opt_in).map(without_kvm) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name app --allow-emulation --stop-signal KILL {image} sleep 1d"));

    let output = nova_without_variable(&host, "restart app");
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(host.workload("app")["state"], "running");

    let output = nova_without_variable(&host, &format!("run -d --name second {image} sleep 1d"));
    assert!(output.stderr.contains("KVM does not work"), "{output:?}");
}

/// Switches to an ordinary user that cannot open `/dev/kvm`.
fn without_kvm(host: Host) -> Host {
    if fs::exists("/dev/kvm").unwrap() {
        fs::write("/mnt/kvm", "").unwrap();
        rustix::mount::mount_bind("/mnt/kvm", "/dev/kvm").unwrap();
    }
    host.rootless()
}

fn nova_without_variable(host: &Host, args: &str) -> Output {
    host.output(host.command(args).env_remove("NOVA_ALLOW_EMULATION"))
}
