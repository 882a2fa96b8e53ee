//! A node in a virtual machine, whose guests are microVMs on its kernel's own vsock, as in production. `nova_e2e::node_vm` plays the
//! checks in there.
//!
//! ```text
//! QEMU, emulated: the node -> serial log -> results
//!   QEMU in it, emulated again: x, service-a
//! ```

mod files;
mod image;
mod machine;

use anyhow::{Context, ensure};
use nova_e2e::lab::stage::Artifacts;
use nova_e2e::node_vm;

use crate::scenario::check_all;

#[test]
#[ignore = "node-vm: needs root, QEMU and a release build"]
fn guests_on_kernel_vsock() -> anyhow::Result<()> {
    let output = run_vm()?;
    println!("{}", output.console);
    check_all(node_vm::check_names().iter().map(|name| (name, check_result(name, &output))))
}

/// What the machine said.
struct VmOutput {
    checks: Vec<node_vm::CheckResult>,
    console: String,
}

fn run_vm() -> anyhow::Result<VmOutput> {
    let dir = tempfile::tempdir()?;
    let stage = Artifacts::from_env()?;
    let stage =
        &Artifacts { bins: stage.optimized.clone().context("no release build; run `cargo xtask test --all`")?, ..stage };
    files::write_all(stage, dir.path()).context("the node's files")?;
    let initrd = dir.path().join("initrd.cpio");
    image::build(stage, dir.path(), &initrd).context("the machine's image")?;
    let console = machine::run(stage, &initrd, &dir.path().join("serial.log"))?;
    // Others speak on the console too: a check's object ends its line, but need not begin it.
    let parse = |line: &str| serde_json::from_str(line.get(line.find("{\"check\":")?..)?).ok();
    Ok(VmOutput { checks: console.lines().filter_map(parse).collect(), console })
}

fn check_result(name: &str, output: &VmOutput) -> anyhow::Result<()> {
    let check = output.checks.iter().find(|check| check.check == name).context("did not run")?;
    ensure!(check.ok, "{}", check.detail);
    Ok(())
}
