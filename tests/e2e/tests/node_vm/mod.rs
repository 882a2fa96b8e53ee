//! Runs a node in a VM whose guests are nested microVMs using the kernel's vsock, as in production.
//! `nova_e2e::node_vm` runs the checks inside the VM.
//!
//! ```text
//! QEMU (emulated): the node -> serial log -> results
//!   nested QEMU (emulated): x, service-a
//! ```

mod files;
mod image;

use std::time::Duration;

use anyhow::Context;
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::node_vm::check_names;

use crate::machine::vm::{self, Vm};

/// Limit on QEMU's run time, by the host's clock. A run takes about 11 minutes on an idle core.
const RUN_TIMEOUT: Duration = Duration::from_secs(2700);

#[test]
#[ignore = "node-vm: needs root, QEMU and a release build"]
fn guests_on_kernel_vsock() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut stage = Artifacts::from_env()?;
    stage.bins = stage.optimized.take().context("no release build; run `cargo xtask test --all`")?;
    files::write_all(&stage, dir.path()).context("failed to write the node's files")?;
    let initrd = dir.path().join("initrd.cpio");
    image::build(&stage, dir.path(), &initrd).context("failed to build the VM image")?;

    let vm = Vm {
        initrd: &initrd,
        // The VM's clock advances 1 ns per instruction and skips idle time, which needs a single vCPU. On a real-time
        // clock, a slow host makes the nested guests many times slower, and they miss the supervisor's deadlines.
        qemu_args: &["-machine", "q35", "-m", "3072", "-icount", "shift=0,sleep=off"],
        // On a loaded host the kernel's timer check would time out and panic.
        kernel_parameters: "no_timer_check mitigations=off",
        timeout: RUN_TIMEOUT,
    };
    vm::run_checks(&stage, &vm, check_names())
}
