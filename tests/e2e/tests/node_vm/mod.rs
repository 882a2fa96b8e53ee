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
use nova_e2e::lab::stage::Stage;
use nova_e2e::node_vm;

use crate::scenario::check_all;

#[test]
#[ignore = "node-vm: needs root, QEMU and a release build"]
fn guests_on_kernel_vsock() -> anyhow::Result<()> {
    let found = play()?;
    println!("{}", found.console);
    check_all(node_vm::names().iter().map(|name| (name, result(name, &found))))
}

/// What the machine said.
struct Found {
    checks: Vec<node_vm::Check>,
    console: String,
}

fn play() -> anyhow::Result<Found> {
    let folder = tempfile::tempdir()?;
    let stage = Stage::from_env()?;
    let stage =
        &Stage { bins: stage.optimized.clone().context("no release build; run `cargo xtask test --all`")?, ..stage };
    files::make(stage, folder.path()).context("the node's files")?;
    let initrd = folder.path().join("initrd.cpio");
    image::build(stage, folder.path(), &initrd).context("the machine's image")?;
    let console = machine::run(stage, &initrd, &folder.path().join("serial.log"))?;
    // Others speak on the console too: a check's object ends its line, but need not begin it.
    let parse = |line: &str| serde_json::from_str(line.get(line.find("{\"check\":")?..)?).ok();
    Ok(Found { checks: console.lines().filter_map(parse).collect(), console })
}

fn result(name: &str, found: &Found) -> anyhow::Result<()> {
    let check = found.checks.iter().find(|check| check.check == name).context("did not run")?;
    ensure!(check.ok, "{}", check.detail);
    Ok(())
}
