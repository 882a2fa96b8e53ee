//! Runs the chart under real Kata Containers, which only the first node has. See `docs/contributing/testing.md`.

mod containment;
mod progress;
mod resources;

use std::path::PathBuf;

use anyhow::Context;
use nova_e2e::kubernetes::{Cluster, KataNode, NODES};
use nova_testkit::workspace_root;

pub(super) use self::progress::Progress;
use super::{Step, agent, outside, release, rollout, run_test, secrets, shop, sockets, syscalls};
use crate::machine::image;
use crate::platform;

/// The steps, in order. The Go agent's supervisors need the vsock ports, so they run before the chart's. The steps after
/// `install` do not depend on each other, so that a run can resume at any of them.
const STEPS: &[(&str, Step)] = &[
    ("go-agent", run_go_agent),
    ("install", release::install),
    ("outside", outside::exchange_traffic),
    ("helm-test", release::run_helm_test),
    ("containment", containment::contain_root_guest),
    ("shop", run_shop),
    ("credentials", secrets::inject_credential),
    ("sockets", sockets::run_examples),
    ("syscalls", syscalls::enforce_profiles),
    ("dedicated", agent::isolate_dedicated_pods),
    ("rollout", rollout::move_outside_clients),
    ("small-messages", resources::deliver_small_messages),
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
    let progress = Progress::open(&installation)?;
    run_test(STEPS, Some(KataNode { installation, vm_image }), progress.as_ref())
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

fn run_shop(cluster: &Cluster) -> anyhow::Result<()> {
    let result = shop::deploy(cluster).and_then(|()| shop::revoke_policy(cluster));
    let removal = shop::remove(cluster);
    result.and(removal)
}
