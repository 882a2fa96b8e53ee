//! Tests the guest link over `AF_VSOCK` inside a dedicated VM. No test opens `AF_VSOCK` sockets on the host.
//!
//! ```text
//! nova-init, nova-relay, nova-supervisor, examples/vsock_check -> image -> QEMU, emulated -> serial log -> results
//! ```
//!
//! The checks are implemented in `examples/vsock_check`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nova_e2e::lab::artifacts::Artifacts;
use nova_images::cpio::Archive;
use nova_images::{ImageSpec, Machine, add_program};

use crate::machine::vm::{self, Vm};

/// Limit on QEMU's run time. A run takes about 20 s on a loaded machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
/// Kernel modules to load. Loopback is the only transport, so no CID can reach outside the VM.
const MODULES: [&str; 3] = ["vsock", "vmw_vsock_virtio_transport_common", "vsock_loopback"];
/// Boot token shared by the relay (through nova-init) and the checks, which act as the supervisor.
const TOKEN: &str = "a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5";

/// Listed here so that a check that did not run fails.
const CHECKS: &[&str] = &[
    "the supervisor's port can be bound only once",
    "a presence connection is identified by peer CID",
    "a proxy connection is identified by peer CID and supports half-close",
    "a dependency hello carries the target, not the source",
    "a hello naming another workload is attributed to the peer",
    "another endpoint's boot token is rejected and attributed to the peer",
    "a host-only hello from a guest is rejected",
    "a malformed hello is rejected",
    "an incomplete hello times out after two seconds",
    "connecting to the host CID does not change the peer identity",
    "a process cannot choose its source CID",
    "an undeclared port reports Absent",
    "a port without a listener reports Refused",
    "a wrong boot token is denied",
    "the relay rejects a peer other than the host",
    "an unconfigured guest accepts a configuration only from the host",
    "connecting to a port without a relay fails immediately",
    "connecting to an unknown CID fails immediately",
    "a server-first stream carries 8 MiB each way, then EOF",
    "the app receives all data after half-closing",
    "an app's reset and a lost supervisor are not a clean close",
    "200 concurrent connections are all served",
    "the supervisor process closes connections from an unknown CID",
];

#[test]
#[ignore = "needs root and QEMU"]
fn guest_link_in_vm() -> anyhow::Result<()> {
    check_link(true)
}

/// Earlier agents did not set `framed`, and their guests keep running during an upgrade.
#[test]
#[ignore = "variants: needs root and QEMU"]
fn serves_unframed_guest() -> anyhow::Result<()> {
    check_link(false)
}

fn check_link(is_framed: bool) -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let dir = tempfile::tempdir()?;
    let initrd = dir.path().join("initrd.cpio");
    build_image(&stage, &initrd, is_framed);

    let vm = Vm {
        initrd: &initrd,
        // The debug binaries must fit in memory twice: in the archive, and unpacked.
        qemu_args: &["-machine", "microvm", "-m", "768"],
        // Under emulation, this machine type has no reference clock for TSC calibration.
        kernel_parameters: "tsc_early_khz=2600000 -- --config /nova/guest.json",
        timeout: RUN_TIMEOUT,
    };
    vm::run_checks(&stage, &vm, CHECKS.iter().copied())
}

/// Writes the node agent's microVM image, followed by an archive with the test binaries.
fn build_image(stage: &Artifacts, initrd: &Path, is_framed: bool) {
    let base = ImageSpec {
        bin_dir: stage.bins.clone(),
        busybox: "/bin/busybox".into(),
        curl: None,
        ping: None,
        modules: stage.modules.clone().expect("no guest kernel; run `cargo xtask test --ci`"),
        machine: Machine::Microvm,
        extra_modules: vec!["vsock_loopback".into()],
        ..ImageSpec::default()
    };

    let base = base.build(&initrd.with_extension("base")).unwrap();
    base.write_with_pod_segment(guest_json(is_framed).as_bytes(), initrd).unwrap();

    let mut extra = Archive::default();
    for (program, archive_path) in
        [("examples/vsock_check", "nova/vsock_check"), ("nova-supervisor", "nova/nova-supervisor")]
    {
        add_program(&mut extra, &stage.bins.join(program), archive_path).expect("test binary is not built");
    }

    let mut file = fs::OpenOptions::new().append(true).open(initrd).unwrap();
    extra.write(&mut file).unwrap();
}

fn guest_json(is_framed: bool) -> String {
    let modules: Vec<String> = MODULES.iter().map(|name| format!("/nova/modules/{name}.ko")).collect();
    let config = serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": TOKEN,
        "link": {"vsock": {"host_cid": 1}}, "host_ports": [15001], "guest_port": 15080, "framed": is_framed,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}, {"tcp": 8081}, {"tcp": 8082}],
        "dependencies": [{"host": "db.t.nova", "port": 5432, "guest_ip": "127.0.1.1"}],
        "hosts_file": "/etc/hosts", "modules": modules, "is_guest_init": true,
        "relay_uid": 64001, "app_uid": 64002,
        "command": ["/nova/vsock_check"], "env": {"NOVA_CHECK_TOKEN": TOKEN},
    });
    config.to_string()
}
