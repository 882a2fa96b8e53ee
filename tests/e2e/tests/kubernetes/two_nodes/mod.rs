//! Installs the chart from the built images on a two-node cluster, runs ordinary applications, and uninstalls it.
//!
//! See `docs/contributing/testing.md` for how to keep the cluster and to repeat single steps on it.

mod agent;
mod ceilings;
mod chart;
mod cli;
mod clustered;
mod connections;
mod disruptions;
mod engine;
mod gitops;
mod ingress;
mod kata;
mod lifecycle;
mod migration;
mod outside;
mod peers;
mod placement;
mod ports;
mod probes;
mod recording;
mod release;
mod rollout;
mod sandboxes;
mod secrets;
mod services;
mod shop;
mod sockets;
mod strict;
mod syscalls;
mod tenants;
mod tutorial;
mod vsock;

use std::time::Instant;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, KataNode, NAMESPACE};
use nova_e2e::lab::artifacts::Artifacts;

use self::kata::Progress;
use crate::scenario::check_all;

type Step = fn(&Cluster) -> anyhow::Result<()>;

/// The steps, in order. Each one that needs other pods than the shop's creates its own namespace, and deletes it.
const STEPS: &[(&str, Step)] = &[
    ("install", release::install),
    ("helm-test", release::run_helm_test),
    ("shop", shop::deploy),
    ("rolling-update", disruptions::roll_applications),
    ("agent-restart", disruptions::restart_agents),
    ("controller-failover", disruptions::fail_over_controller),
    ("api-outage", disruptions::stop_api_server),
    ("upgrade", disruptions::upgrade_release),
    ("revocation", shop::revoke_policy),
    ("uninstall-refusal", chart::uninstall_is_refused_while_in_use),
    ("shop-removal", shop::remove),
    ("ingress", ingress::keep_forwarding_headers),
    ("migration", migration::move_namespace),
    ("peers", peers::suggest_and_replace),
    ("rollout", rollout::move_outside_clients),
    ("clustered", clustered::form_clusters),
    ("sandboxes", sandboxes::grant_per_pod),
    ("ceilings", ceilings::refuse_bypasses),
    ("lifecycle", lifecycle::run),
    ("probes", probes::run),
    ("traps", chart::fails_closed),
    ("service-names", services::resolve_names),
    ("outside", outside::exchange_traffic),
    ("sockets", sockets::run_examples),
    ("ports", ports::run),
    ("connections", connections::raise_limit),
    ("first-call", agent::first_call),
    ("new-port", agent::add_port),
    ("dedicated", agent::isolate_dedicated_pods),
    ("syscalls", syscalls::enforce_profiles),
    ("recording", recording::follow_guide),
    ("strict", strict::enforce_label),
    ("vsock-guard", vsock::guard_ordinary_pods),
    ("cli", cli::explain_and_allow),
    ("tenants", tenants::isolate_control_plane),
    ("credentials", secrets::inject_credential),
    ("renewal", secrets::renew_under_load),
    ("spire", secrets::use_spire),
    ("wasm", engine::switch_to_wasm),
    ("placement", placement::pin_controller),
    ("conform", agent::conform),
    ("failed-upgrade", agent::survive_failed_upgrade),
    ("uninstall", release::uninstall),
    ("gitops", gitops::follow_guide),
    ("tutorial", tutorial::follow_page),
];

#[test]
#[ignore = "two-nodes: needs root, Kubernetes, containerd 2 and the images"]
fn chart_runs_applications() -> anyhow::Result<()> {
    run_test(STEPS, None, None)
}

/// Runs the steps in `NOVA_STEPS`, or else all that `progress` lacks, on a new cluster or on the one in `NOVA_CLUSTER`.
fn run_test(steps: &[(&str, Step)], kata: Option<KataNode>, progress: Option<&Progress>) -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let all: Vec<_> = steps.iter().map(|(name, _)| *name).collect();
    let requested = std::env::var("NOVA_STEPS").ok();
    let selection = match &requested {
        Some(names) => names.split(',').collect(),
        None => remaining_steps(&all, progress)?,
    };

    let step = |name| steps.iter().find(|step| step.0 == name).with_context(|| format!("{name} is not in {all:?}"));
    let steps = selection.into_iter().map(step).collect::<anyhow::Result<Vec<_>>>()?;

    let cluster = match (std::env::var("NOVA_CLUSTER"), kata) {
        (Ok(init_pids), None) => Cluster::attach(&stage, &init_pids),
        (Ok(init_pids), Some(node)) => Cluster::attach(&stage, &init_pids).with_kata(node),
        (Err(_), None) => Cluster::two_nodes(&stage)?,
        (Err(_), Some(node)) => Cluster::two_nodes_with_kata(&stage, node)?,
    };

    println!("NOVA_CLUSTER='{}'", cluster.init_pids());
    let result = run_steps(&cluster, &steps, progress);
    if std::env::var_os("NOVA_KEEP").is_some() {
        println!("{result:?}\nthe cluster runs until this test is interrupted");
        loop {
            std::thread::park();
        }
    }

    result?;
    match progress {
        Some(progress) if requested.is_none() => progress.clear(),
        _ => Ok(()),
    }
}

/// Leaves out the steps that have passed, except `install`, which the others need.
fn remaining_steps<'a>(all: &[&'a str], progress: Option<&Progress>) -> anyhow::Result<Vec<&'a str>> {
    let Some(progress) = progress else { return Ok(all.to_vec()) };

    let mut remaining = Vec::new();
    for name in all {
        match progress.passed(name)? {
            Some(line) if *name != "install" => println!("{line} in an earlier run of this commit"),
            _ => remaining.push(*name),
        }
    }
    Ok(remaining)
}

/// Continues after a failed step, unless nothing could be installed.
fn run_steps(cluster: &Cluster, steps: &[&(&str, Step)], progress: Option<&Progress>) -> anyhow::Result<()> {
    let mut results = Vec::new();
    for (name, step) in steps {
        let start = Instant::now();
        let result = step(cluster);
        println!("{name}: {} in {} s", if result.is_ok() { "passed" } else { "FAILED" }, start.elapsed().as_secs());

        if let Some(progress) = progress {
            progress.record(name, result.is_ok(), start.elapsed())?;
        }

        if let Err(error) = &result {
            println!("{error:#}\n{}", describe(cluster));
            ensure!(*name != "install", "failed to install the chart: {error:#}");
        }

        results.push((name, result));
    }

    check_all(results)
}

/// Returns the pods, recent warnings and nova's logs.
fn describe(cluster: &Cluster) -> String {
    let script = format!(
        "kubectl get pods --all-namespaces --output=wide
         kubectl events --all-namespaces --types=Warning | tail -n 15
         kubectl logs -n {NAMESPACE} -l app.kubernetes.io/name --all-containers --prefix --tail=15 --ignore-errors"
    );
    cluster.on("control", &script).unwrap_or_else(|error| error.to_string())
}

/// Waits until a Deployment or DaemonSet has replaced all its pods.
fn wait_rollout(cluster: &Cluster, namespace: &str, object: &str) -> anyhow::Result<()> {
    cluster.kubectl_wait(&format!("rollout status -n {namespace} {object}"))
}

/// Gives manifests that name the class `nova` the class under test.
fn with_class(cluster: &Cluster, manifests: &str) -> String {
    manifests.replace("runtimeClassName: nova\n", &format!("runtimeClassName: {}\n", cluster.class()))
}

/// Returns the words of a JSONPath expression, evaluated on the result of `kubectl get`.
fn query(cluster: &Cluster, args: &str, path: &str) -> anyhow::Result<Vec<String>> {
    let output = cluster.kubectl(&format!("get {args} --output=jsonpath={{{path}}}"))?;
    Ok(output.split_whitespace().map(str::to_owned).collect())
}

/// Runs a shell script on the control plane, in `/run` and with this build's `nova` and `nova-policy`.
fn run_script(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    let bins = Artifacts::from_env()?.bins;
    cluster.on("control", &format!("cd /run; PATH='{}':$PATH\n{script}", bins.display()))
}

/// Returns the shell blocks under a heading of a page, up to the next heading.
fn shell_blocks<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let section = page.split_once(&format!("# {heading}\n")).unwrap_or_default().1;
    let section = section.split("\n##").next().unwrap_or_default();
    section.split("```sh\n").skip(1).filter_map(|block| block.split("```").next()).collect()
}
