//! Runs a node in a VM whose guests are nested microVMs using the kernel's vsock, as in production.
//! `nova_tests::node_vm` runs the checks inside the VM.
//!
//! ```text
//! QEMU (emulated): the node -> serial log -> results
//!   nested QEMU (emulated): x, service-a
//! ```

mod files;
mod image;
mod machine;

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::node_vm;

use crate::scenario::check_all;

#[test]
#[ignore = "node-vm: needs root, QEMU and a release build"]
fn guests_on_kernel_vsock() -> anyhow::Result<()> {
    let output = run_vm()?;
    println!("{}", output.console);
    check_all(node_vm::check_names().iter().map(|name| (name, check_result(name, &output))))
}

/// Check results and raw console output of the VM.
struct VmOutput {
    checks: Vec<node_vm::CheckResult>,
    console: String,
}

fn run_vm() -> anyhow::Result<VmOutput> {
    let dir = tempfile::tempdir()?;
    let stage = Artifacts::from_env()?;
    let stage = &Artifacts {
        bins: stage.optimized.clone().context("no release build; run `cargo xtask test --all`")?,
        ..stage
    };
    files::write_all(stage, dir.path()).context("failed to write the node's files")?;
    let initrd = dir.path().join("initrd.cpio");
    image::build(stage, dir.path(), &initrd).context("failed to build the VM image")?;
    let console = machine::run(stage, &initrd, &dir.path().join("serial.log"))?;
    // Other processes also write to the console, so a check's JSON object ends its line but may not start it.
    let parse = |line: &str| serde_json::from_str(line.get(line.find("{\"check\":")?..)?).ok();
    Ok(VmOutput { checks: console.lines().filter_map(parse).collect(), console })
}

fn check_result(name: &str, output: &VmOutput) -> anyhow::Result<()> {
    let check = output.checks.iter().find(|check| check.check == name).context("did not run")?;
    ensure!(check.ok, "{}", check.detail);
    Ok(())
}
