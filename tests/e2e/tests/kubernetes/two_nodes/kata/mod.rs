//! Runs the chart under real Kata Containers, which only the first node has. See `docs/contributing/testing.md`.

mod resources;

use std::path::PathBuf;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, KataNode, NODES};
use nova_testkit::workspace_root;

use super::agent::Site;
use super::{Step, agent, outside, release, rollout, run_test, secrets, shop, sockets, syscalls};
use crate::machine::image;
use crate::platform;

const RUST_SHIM: &str = "/opt/kata/runtime-rs/bin/containerd-shim-kata-v2";

/// The steps, in order. The Go agent's supervisors need the vsock ports, so they run before the chart's.
const STEPS: &[(&str, Step)] = &[
    ("go-agent", run_go_agent),
    ("install", release::install),
    ("confinement", confine_qemu),
    ("helm-test", release::run_helm_test),
    ("shop", shop::deploy),
    ("revocation", shop::revoke_policy),
    ("shop-removal", shop::remove),
    ("outside", outside::exchange_traffic),
    ("credentials", secrets::inject_credential),
    ("sockets", sockets::run_examples),
    ("syscalls", syscalls::enforce_profiles),
    ("dedicated", agent::isolate_dedicated_pods),
    ("rollout", rollout::move_outside_clients),
    ("stalled-connections", resources::survive_stalled_connections),
    ("busy-cpu", resources::probe_busy_app),
    ("last-data", resources::deliver_last_data),
];

#[test]
#[ignore = "kata: needs root, Kata, Kubernetes and the images"]
fn chart_runs_kata_pods() -> anyhow::Result<()> {
    let installation = std::env::var_os("NOVA_KATA_DIR").context("run `cargo xtask test --group kata`")?;
    let installation = PathBuf::from(installation).canonicalize()?;

    let is_direct = std::env::var_os("NOVA_KATA_DIRECT").is_some_and(|value| value == "1");
    let vm_image = if is_direct { None } else { Some(image::kvm_host()) };
    run_test(STEPS, Some(KataNode { installation, vm_image }))
}

/// Follows `docs/node/kata.md` on the node, with the package's files and a containerd of its own.
fn run_go_agent(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let installation = platform::installation();
    platform::prepare(&installation, dir.path());

    let scripts = workspace_root().join("tests/e2e");
    let script = format!(
        "cd {dir:?}
         {scripts:?}/kubernetes/image.sh app curl >app.tar
         cp --archive /usr/local/bin node-programs
         {scripts:?}/tests/platform/host.sh {installation:?} timeout {timeout} bash {dir:?}/scenarios/kata.sh",
        dir = dir.path(),
        timeout = platform::TIMEOUT_SECONDS,
    );
    cluster.on(NODES[0], &script).map(drop)
}

fn confine_qemu(cluster: &Cluster) -> anyhow::Result<()> {
    call_and_inspect(cluster, RUST_SHIM)
}

/// Calls a Kata pod from the other node, and examines its QEMU from the host.
fn call_and_inspect(cluster: &Cluster, shim: &str) -> anyhow::Result<()> {
    Site::run(cluster, "confinement", "shared", |site| {
        site.pod("client-0", NODES[1], "shared", "sleep 1000")?;
        site.wait_for_call("client-0")?;

        let pids = cluster.on(NODES[0], "pgrep --full '^[^ ]*qemu-system[^ ]* -name sandbox-'")?;
        for pid in pids.lines() {
            inspect_qemu(cluster, pid, shim)?;
        }
        Ok(())
    })
}

fn inspect_qemu(cluster: &Cluster, pid: &str, shim: &str) -> anyhow::Result<()> {
    cluster.on(NODES[0], &format!("test /proc/$(ps -o ppid= -p {pid} | xargs)/exe -ef {shim}"))?;

    let command = cluster.on(NODES[0], &format!("tr '\\0' ' ' </proc/{pid}/cmdline"))?;
    ensure!(command.contains("elevateprivileges=deny,spawn=deny"), "QEMU has no sandbox: {command}");
    ensure!(!command.contains("virtio-net"), "the VM has a NIC: {command}");

    // The kernel's view of each thread. Mode 2 is SECCOMP_MODE_FILTER.
    let fields = "grep --no-filename -e ^NoNewPrivs: -e ^Seccomp:";
    let status = cluster.on(NODES[0], &format!("{{ {fields} /proc/{pid}/task/*/status || :; }} | sort -u | xargs"))?;
    ensure!(status.trim() == "NoNewPrivs: 1 Seccomp: 2", "QEMU's threads have {status}");
    Ok(())
}
