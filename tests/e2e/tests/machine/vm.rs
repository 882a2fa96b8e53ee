//! Runs checks in an emulated VM, which behaves the same on every host. Its only device is a serial port.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;
use nova_testkit::programs::{KillOnDrop, server_command};
use serde::Deserialize;

use crate::scenario::check_all;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct CheckResult {
    check: String,
    ok: bool,
    detail: String,
}

/// Boots `initrd` with the additional QEMU `args`, waits for the VM to exit and returns its console output.
pub(crate) fn run(stage: &Artifacts, initrd: &Path, args: &[&str], timeout: Duration) -> anyhow::Result<String> {
    let (qemu, kernel) = stage.qemu.as_ref().zip(stage.kernel.as_ref()).context("run `cargo xtask test --ci`")?;
    let serial = initrd.with_file_name("serial.log");
    let mut command = server_command(qemu);
    command.args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"]);
    command.args(["-accel", "tcg", "-cpu", "max", "-smp", "1", "-serial", &format!("file:{}", serial.display())]);
    command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd).args(args).stdin(Stdio::null());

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

/// Fails unless `console` reports a success for each of `names`.
pub(crate) fn check_results<'a>(console: &str, names: impl IntoIterator<Item = &'a str>) -> anyhow::Result<()> {
    // Other processes also write to the console, so a check's JSON object ends its line but may not start it.
    let parse = |line: &str| serde_json::from_str(line.get(line.find("{\"check\":")?..)?).ok();
    let results: Vec<CheckResult> = console.lines().filter_map(parse).collect();
    let check = |name| {
        let result = results.iter().find(|result| result.check == name).context("did not run")?;
        ensure!(result.ok, "{}", result.detail);
        Ok(())
    };
    check_all(names.into_iter().map(|name| (name, check(name))))
}
