//! Runs checks in an emulated VM, which behaves the same on every host. Its only device is a serial port.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::vm_checks::{self, CheckReport, KERNEL_PARAMETER};
use nova_testkit::programs::{KillOnDrop, server_command};

use crate::scenario::check_all;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The settings in which the test VMs differ.
pub(crate) struct Vm<'a> {
    pub(crate) initrd: &'a Path,
    pub(crate) qemu_args: &'a [&'a str],
    pub(crate) kernel_parameters: &'a str,
    /// Limit on QEMU's run time, by the host's clock.
    pub(crate) timeout: Duration,
}

/// Boots `vm`, and fails unless it reports a success for each of the checks in `names`.
pub(crate) fn run_checks<'a>(
    stage: &Artifacts,
    vm: &Vm<'_>,
    names: impl IntoIterator<Item = &'a str>,
) -> anyhow::Result<()> {
    let console = run(stage, vm)?;
    let reports: Vec<CheckReport> = console.lines().filter_map(vm_checks::parse).collect();

    check_all(names.into_iter().map(|name| (name, outcome(&reports, name))))
}

/// Waits for the VM to exit, and returns its console output.
fn run(stage: &Artifacts, vm: &Vm<'_>) -> anyhow::Result<String> {
    let Vm { initrd, qemu_args, kernel_parameters, timeout } = *vm;
    let qemu = stage.qemu.as_ref().context("no QEMU; run `cargo xtask test --ci`")?;
    let kernel = stage.kernel.as_ref().context("no guest kernel; run `cargo xtask test --ci`")?;

    let serial = initrd.with_file_name("serial.log");
    let mut command = server_command(qemu);
    command.args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"]);
    command.args(["-accel", "tcg", "-cpu", "max", "-smp", "1", "-serial", &format!("file:{}", serial.display())]);
    command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd).args(qemu_args).stdin(Stdio::null());
    command.arg("-append").arg(format!("console=ttyS0 panic=-1 quiet {KERNEL_PARAMETER} {kernel_parameters}"));

    let start = Instant::now();
    let mut qemu = KillOnDrop(command.spawn().context("failed to start QEMU")?);
    while qemu.0.try_wait()?.is_none() && start.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL);
    }

    let console = String::from_utf8_lossy(&std::fs::read(serial).unwrap_or_default()).replace('\r', "");
    println!("{console}\nthe VM ran for {:.0} s", start.elapsed().as_secs_f64());
    ensure!(qemu.0.try_wait()?.is_some(), "the VM did not exit within {timeout:?}");
    Ok(console)
}

fn outcome(reports: &[CheckReport], name: &str) -> anyhow::Result<()> {
    let report = reports.iter().find(|report| report.name == name).context("did not run")?;
    report.outcome.clone().map(drop).map_err(anyhow::Error::msg)
}
