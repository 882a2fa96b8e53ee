//! Runs the VM under emulation, so that it behaves the same on every host. Its only device is a serial port.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::node_vm::CMDLINE_FLAG;
use nova_testkit::programs::KillOnDrop;

/// Limit on QEMU's run time, by the host's clock. A run takes about 11 minutes on an idle core.
const RUN_TIMEOUT: Duration = Duration::from_secs(2700);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Boots the VM, waits for it to exit and returns its console output.
pub(crate) fn run(stage: &Artifacts, initrd: &Path, serial: &Path) -> anyhow::Result<String> {
    let start = Instant::now();
    let mut qemu = Qemu::start(stage, initrd, serial)?;
    let exited = loop {
        match qemu.0.0.try_wait()? {
            Some(_) => break true,
            None if start.elapsed() > RUN_TIMEOUT => break false,
            None => std::thread::sleep(POLL_INTERVAL),
        }
    };
    let text = fs::read(serial).unwrap_or_default();
    let console = String::from_utf8_lossy(&text).replace('\r', "");
    println!("the VM ran for {:.0} s", start.elapsed().as_secs_f64());
    if exited { Ok(console) } else { bail!("the VM did not exit within {RUN_TIMEOUT:?}; console output:\n{console}") }
}

/// A running QEMU process, killed on drop or when the test process dies.
struct Qemu(KillOnDrop);

impl Qemu {
    fn start(stage: &Artifacts, initrd: &Path, serial: &Path) -> anyhow::Result<Self> {
        // On a loaded host the kernel's timer check would time out and panic.
        let cmdline = format!("console=ttyS0 panic=-1 quiet no_timer_check mitigations=off {CMDLINE_FLAG}");
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(stage.qemu.as_deref().context("QEMU not found")?)
            .args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"])
            .args(["-accel", "tcg", "-cpu", "max", "-machine", "q35", "-smp", "1", "-m", "3072"])
            // The VM's clock advances 1 ns per instruction and skips idle time, which needs a single vCPU. On a
            // real-time clock, a slow host makes the nested guests many times slower, and they miss the supervisor's
            // deadlines.
            .args(["-icount", "shift=0,sleep=off"])
            .args(["-append", &cmdline, "-serial"])
            .arg(format!("file:{}", serial.display()))
            .arg("-kernel")
            .arg(stage.kernel.as_deref().context("kernel not found")?)
            .arg("-initrd")
            .arg(initrd)
            .stdin(Stdio::null())
            .spawn();
        child.map(KillOnDrop).map(Self).context("failed to start QEMU through setpriv")
    }
}
