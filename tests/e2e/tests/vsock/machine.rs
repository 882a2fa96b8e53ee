//! Builds and runs the test VM. Its only device is a serial port, and its vsock transport is the kernel's loopback.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nova_e2e::lab::artifacts::Artifacts;
use nova_images::cpio::Archive;
use nova_images::{ImageSpec, Machine, add_program};
use nova_testkit::programs::KillOnDrop;
use serde::Deserialize;

/// Limit on QEMU's run time. A run takes about 20 s on a loaded machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
const MISSING_KERNEL: &str = "no guest kernel; run `cargo xtask test --ci`";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Kernel modules to load. Loopback is the only transport, so no CID can reach outside the VM.
const MODULES: [&str; 3] = ["vsock", "vmw_vsock_virtio_transport_common", "vsock_loopback"];
/// Boot token shared by the relay (through nova-init) and the checks, which act as the supervisor.
const TOKEN: &str = "a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5";

/// Result of one check.
#[derive(Deserialize)]
pub(crate) struct CheckResult {
    check: String,
    pub(crate) ok: bool,
    pub(crate) detail: String,
}

/// Output of a VM run.
pub(crate) struct VmOutput {
    /// Results by check name.
    pub(crate) checks: BTreeMap<String, CheckResult>,
    pub(crate) serial: String,
    pub(crate) exit_summary: String,
}

/// Boots the VM and parses its console output.
pub(crate) fn run(stage: &Artifacts) -> VmOutput {
    let dir = tempfile::tempdir().unwrap();
    let initrd = dir.path().join("initrd.cpio");
    build_image(stage, &initrd);
    let serial = dir.path().join("serial.log");
    let start = Instant::now();
    let mut qemu = Qemu::start(stage.kernel.as_deref().expect(MISSING_KERNEL), &initrd, &serial);
    let exit_summary = qemu.wait(start + RUN_TIMEOUT);
    let exit_summary = format!("the VM ran for {:.1} s and {exit_summary}", start.elapsed().as_secs_f64());
    let text = fs::read(&serial).unwrap_or_default();
    let serial = String::from_utf8_lossy(&text).replace('\r', "");
    let checks = serial.lines().filter_map(parse).map(|check| (check.check.clone(), check)).collect();
    VmOutput { checks, serial, exit_summary }
}

/// Parses a check result. Other guest processes share the console, so the JSON object ends its line but may not start
/// it.
fn parse(line: &str) -> Option<CheckResult> {
    serde_json::from_str(line.get(line.find("{\"check\":")?..)?).ok()
}

/// Writes the node agent's microVM image, followed by an archive with the test binaries.
fn build_image(stage: &Artifacts, initrd: &Path) {
    let base = ImageSpec {
        bin_dir: stage.bins.clone(),
        busybox: "/bin/busybox".into(),
        curl: None,
        ping: None,
        modules: stage.modules.clone().expect(MISSING_KERNEL),
        machine: Machine::Microvm,
        extra_modules: vec!["vsock_loopback".into()],
        extra_files: Vec::new(),
    };
    let base = base.build(&initrd.with_extension("base")).unwrap();
    base.write_with_pod_segment(guest_json().as_bytes(), initrd).unwrap();
    let mut extra = Archive::default();
    for (program, archive_path) in
        [("examples/vsock_check", "nova/vsock_check"), ("nova-supervisor", "nova/nova-supervisor")]
    {
        add_program(&mut extra, &stage.bins.join(program), archive_path).expect("test binary is not built");
    }
    let mut file = fs::OpenOptions::new().append(true).open(initrd).unwrap();
    extra.write(&mut file).unwrap();
}

fn guest_json() -> String {
    let modules: Vec<String> = MODULES.iter().map(|name| format!("/nova/modules/{name}.ko")).collect();
    let config = serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": TOKEN,
        "link": {"vsock": {"host_cid": 1}}, "host_ports": [15001], "guest_port": 15080, "framed": false,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}, {"tcp": 8081}, {"tcp": 8082}],
        "dependencies": [{"host": "db.t.nova", "port": 5432, "guest_ip": "127.0.1.1"}],
        "hosts_file": "/etc/hosts", "modules": modules, "is_guest_init": true,
        "relay_uid": 64001, "app_uid": 64002,
        "command": ["/nova/vsock_check"], "env": {"NOVA_CHECK_TOKEN": TOKEN},
    });
    config.to_string()
}

/// A running QEMU process, killed on drop or when the test process dies.
struct Qemu(KillOnDrop);

impl Qemu {
    fn start(kernel: &Path, initrd: &Path, serial: &Path) -> Self {
        // Under emulation, this machine type has no reference clock for TSC calibration.
        let cmdline =
            "console=ttyS0 panic=-1 quiet tsc_early_khz=2600000 nova.vsock_check -- --config /nova/guest.json";
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "qemu-system-x86_64", "-no-user-config", "-nodefaults", "-display", "none"])
            .args(["-no-reboot", "-nic", "none", "-accel", "tcg", "-cpu", "max", "-machine", "microvm"])
            .args(["-smp", "1", "-m", "512", "-append", cmdline, "-serial"])
            .arg(format!("file:{}", serial.display()))
            .arg("-kernel")
            .arg(kernel)
            .arg("-initrd")
            .arg(initrd)
            .stdin(Stdio::null())
            .spawn();
        Self(child.map(KillOnDrop).expect("failed to start QEMU through setpriv"))
    }

    fn wait(&mut self, deadline: Instant) -> String {
        loop {
            match self.0.0.try_wait() {
                Ok(Some(status)) => return format!("QEMU exited with {status}"),
                Ok(None) if Instant::now() >= deadline => return format!("was killed after {RUN_TIMEOUT:?}"),
                Ok(None) => std::thread::sleep(POLL_INTERVAL),
                Err(error) => return format!("waiting for QEMU failed: {error}"),
            }
        }
    }
}
