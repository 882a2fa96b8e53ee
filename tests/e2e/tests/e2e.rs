//! Runs the lab's scenarios with process guests and with microVMs, and checks that an interrupted run cleans up.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_e2e::lab::artifacts::GuestKind;
use nova_e2e::lab::wait_for;
use nova_e2e::scenarios::Report;

use crate::ordinary_user;
use crate::scenario::{check_all, lab};

/// Number of scenarios.
const SCENARIO_COUNT: usize = 18;
/// Number of scenarios with `--root-guest`.
const CONTAINMENT_COUNT: usize = 9;

#[test]
#[ignore = "needs user namespaces and lab tools"]
fn process_guests() -> anyhow::Result<()> {
    run_scenarios(GuestKind::Process, &[], SCENARIO_COUNT)
}

#[test]
#[ignore = "variants: needs SPIRE"]
fn process_guests_with_spire() -> anyhow::Result<()> {
    run_scenarios(GuestKind::Process, &["--spire"], SCENARIO_COUNT)
}

#[test]
#[ignore = "variants: needs root and QEMU"]
fn microvm_guests() -> anyhow::Result<()> {
    run_scenarios(GuestKind::Microvm, &[], SCENARIO_COUNT)
}

/// Runs an allowed call and the attempts to bypass the supervisor.
#[test]
#[ignore = "needs root and QEMU"]
fn microvm_guest_has_no_bypass() -> anyhow::Result<()> {
    run_scenarios(GuestKind::Microvm, &["--scenarios=1,8"], 2)
}

#[test]
#[ignore = "containment: needs root and QEMU"]
fn contains_root_guest() -> anyhow::Result<()> {
    run_scenarios(GuestKind::Microvm, &["--root-guest"], CONTAINMENT_COUNT)
}

#[test]
#[ignore = "containment: needs root and QEMU"]
fn contains_root_guest_rootless() -> anyhow::Result<()> {
    let mut command = ordinary_user::lab("lab")?;
    check_report(command.args(["--guest", "microvm", "--root-guest"]), CONTAINMENT_COUNT)
}

#[test]
#[ignore = "system: needs user namespaces and curl"]
fn cleans_up_after_sigint() -> anyhow::Result<()> {
    check_cleanup(GuestKind::Process, Signal::SIGINT)
}

#[test]
#[ignore = "variants: needs user namespaces and curl"]
fn cleans_up_after_sigterm() -> anyhow::Result<()> {
    check_cleanup(GuestKind::Process, Signal::SIGTERM)
}

#[test]
#[ignore = "variants: needs user namespaces and curl"]
fn cleans_up_after_sighup() -> anyhow::Result<()> {
    check_cleanup(GuestKind::Process, Signal::SIGHUP)
}

#[test]
#[ignore = "variants: needs user namespaces and curl"]
fn cleans_up_after_sigkill() -> anyhow::Result<()> {
    check_cleanup(GuestKind::Process, Signal::SIGKILL)
}

#[test]
#[ignore = "variants: needs root and QEMU"]
fn cleans_up_microvms_after_sigkill() -> anyhow::Result<()> {
    check_cleanup(GuestKind::Microvm, Signal::SIGKILL)
}

fn run_scenarios(guest: GuestKind, args: &[&str], count: usize) -> anyhow::Result<()> {
    check_report(lab("lab").args(["--guest", guest.name()]).args(args), count)
}

/// Runs `command`, and checks that it passes `count` scenarios.
fn check_report(command: &mut Command, count: usize) -> anyhow::Result<()> {
    let output = command.arg("--json").output()?;
    let report: Report = serde_json::from_slice(&output.stdout).context("failed to parse the report")?;
    ensure!(report.scenarios.len() == count, "expected {count} scenarios, got {}", report.scenarios.len());

    check_all(report.scenarios.iter().map(|scenario| {
        let result = if scenario.ok {
            Ok(())
        } else {
            Err(anyhow!("expected: {}\n  got: {}", scenario.expected, scenario.observed))
        };
        (format!("scenario {}", scenario.id), result)
    }))?;
    ensure!(report.ok && output.status.success(), "the lab failed with {}", output.status);
    Ok(())
}

/// Interrupts a lab while its guests are running and checks that no processes, mounts or directories remain.
fn check_cleanup(guest: GuestKind, signal: Signal) -> anyhow::Result<()> {
    let mut child = lab("lab")
        .args(["--guest", guest.name(), "--scenarios", "12"])
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;

    let mut stderr = BufReader::new(child.stderr.take().context("stderr")?);
    let run_dir = wait_until_guests_serve(&mut stderr)?;
    let before = count_processes(&run_dir)?;
    if before < 10 {
        bail!("only {before} processes reference {run_dir}; process detection is broken");
    }

    kill(Pid::from_raw(i32::try_from(child.id())?), signal)?;
    let status = child.wait()?;
    if signal != Signal::SIGKILL && status.code() != Some(128 + signal as i32) {
        bail!("interrupted lab exited with {status}");
    }

    wait_for("all processes have exited", Duration::from_secs(60), || match count_processes(&run_dir)? {
        0 => Ok(()),
        remaining => bail!("{remaining} processes remain"),
    })?;

    if std::fs::read_to_string("/proc/self/mounts")?.contains(&run_dir) {
        bail!("a mount was left behind");
    }

    if signal == Signal::SIGKILL {
        // No process survives to remove the directory. It is empty because its contents were on a mount that is now
        // gone.
        return std::fs::remove_dir(&run_dir).with_context(|| format!("{run_dir} is not an empty directory"));
    }

    if std::fs::exists(&run_dir)? { bail!("{run_dir} was left behind") } else { Ok(()) }
}

/// Forwards the lab's progress until its guests serve, and returns the run directory.
fn wait_until_guests_serve(stderr: &mut impl BufRead) -> anyhow::Result<String> {
    let mut run_dir = None;
    for line in stderr.lines() {
        let line = line?;
        eprintln!("{line}");

        if let Some(directory) = line.strip_prefix("run directory: ") {
            run_dir = Some(directory.to_owned());
        }
        if line.contains("guests to serve ... done") {
            return run_dir.context("the lab did not print its run directory");
        }
    }

    bail!("the lab exited before its guests served; see its output above")
}

/// Counts the processes of a run, identified by the run directory in their environment.
fn count_processes(run_dir: &str) -> anyhow::Result<usize> {
    let mut count = 0;
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let environ = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        count += usize::from(environ.windows(run_dir.len()).any(|window| window == run_dir.as_bytes()));
    }
    Ok(count)
}
