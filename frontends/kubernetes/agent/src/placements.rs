//! Joins the NodeConfig's pods with the sandboxes that containerd reports, and hands the result to the pod lifecycle.
//!
//! Only the end of its sandbox removes a pod. If the NodeConfig lacks it, or is invalid for it, the pod keeps its last
//! placement.

use std::convert::Infallible;
use std::sync::Arc;

use nova_agent::guest::{Sandbox, SandboxKind};
use nova_agent::{Agent, Placement};
use nova_kube_api::node_config::NodeConfigSpec;
use nova_model::spec::{PodSpec, SpecError, Validator};
use nova_model::{Limits, RESERVED_RELAY_CONNECTIONS};
use tokio::sync::watch;

use crate::context::Context;
use crate::nri::{PodSandbox, Sandboxes};
use crate::services::publish_node_addresses;

/// The settings that all pods of the node share.
struct NodeSettings<'a> {
    trust_domain: &'a str,
    drain_timeout_ms: u64,
}

pub(crate) async fn run(
    mut context: Context,
    agent: Arc<Agent>,
    mut sandboxes: watch::Receiver<Sandboxes>,
) -> Infallible {
    let options = &context.options;
    let node = NodeSettings { trust_domain: &options.trust_domain, drain_timeout_ms: options.drain_seconds * 1000 };

    loop {
        let config = Arc::clone(&context.config.borrow_and_update());
        let current = agent.pods().placements();
        let (placements, errors) = join(&config, &sandboxes.borrow_and_update(), &current, &node);

        for error in &errors {
            tracing::warn!("{error}");
        }
        agent.set_diagnostics(errors);
        agent.pods().reconcile(placements);

        tokio::select! {
            Ok(()) = context.config.changed() => {}
            // A sandbox's CNI plugin may have added the address that the kubelet's probes come from.
            Ok(()) = sandboxes.changed() => publish_node_addresses(&agent.node().table),
            else => std::future::pending().await,
        }
    }
}

/// Returns the placements for all sandboxes, and the errors of the pods that are invalid.
fn join(
    config: &NodeConfigSpec,
    sandboxes: &Sandboxes,
    current: &[Placement],
    node: &NodeSettings<'_>,
) -> (Vec<Placement>, Vec<String>) {
    let mut placements = Vec::new();
    let mut errors = Vec::new();
    for (uid, sandbox) in sandboxes {
        let is_same = |old: &&Placement| old.pod_uid() == uid && old.sandbox.as_ref() == Some(&sandbox.sandbox);
        let running = current.iter().find(is_same);

        if let Some(pod) = config.pods.get(uid) {
            match place(pod.endpoint.clone(), sandbox, running, node) {
                Ok(mut placement) => {
                    placement.loopback_ports.clone_from(&pod.loopback_ports);
                    placements.push(placement);
                    continue;
                }
                Err(error) => errors.push(format!("invalid pod {}/{}: {error}", pod.endpoint.tenant, pod.name)),
            }
        }

        if let Some(running) = running {
            placements.push(running.clone());
        }
    }

    (placements, errors)
}

fn place(
    mut spec: PodSpec,
    pod: &PodSandbox,
    running: Option<&Placement>,
    node: &NodeSettings<'_>,
) -> Result<Placement, SpecError> {
    spec.workload_ip = pod.ip.to_string();
    spec.drain_timeout_ms = Some(node.drain_timeout_ms);

    let mut validator = Validator::new(node.trust_domain);
    if let Some(running) = running {
        // These settings would restart the guest, which cuts off a running pod. They apply to new sandboxes.
        let isolation = if running.dedicated { "dedicated" } else { "shared" };
        spec.isolation = Some(isolation.to_owned());
        spec.limits.clone_from(&running.spec().limits);
        spec.guest.clone_from(&running.spec().guest);
        validator = Validator::new(running.endpoint.workload.spiffe_id.trust_domain());
    } else if pod.sandbox.kind == SandboxKind::Kata {
        fit_limits_to_vm(&mut spec, &pod.sandbox);
    }

    let mut placement = Placement::new(&mut validator, spec)?;
    placement.sandbox = Some(pod.sandbox.clone());
    Ok(placement)
}

/// Lowers the default connection limit and the relay's capacity to what the pod's VM can hold if they all stall.
fn fit_limits_to_vm(spec: &mut PodSpec, sandbox: &Sandbox) {
    let memory_mib = match nova_kata::qemu::boot_memory_mib(sandbox.pid()) {
        Ok(memory_mib) => memory_mib,
        Err(error) => {
            tracing::warn!(pod = spec.pod_uid, "the connection limit does not depend on the VM's size: {error}");
            return;
        }
    };

    let Some(fitted) = Limits::for_small_vm(memory_mib) else { return };
    let limit = spec.limits.entry("max_connections".to_owned()).or_insert(fitted.max_connections.into());

    // The relay's usual capacity is too large for this VM, also if the pod has chosen its limit.
    let needed = limit.as_u64().unwrap_or_default().max(fitted.max_connections as u64);
    let capacity = needed.saturating_add(RESERVED_RELAY_CONNECTIONS as u64);
    spec.limits.entry("max_relay_connections".to_owned()).or_insert(capacity.into());
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use nova_kube_api::node_config::NodePod;
    use nova_testkit::programs::KillOnDrop;
    use nova_testkit::wait_until;
    use serde_json::{Value, json};

    use super::*;

    const NODE: NodeSettings<'_> = NodeSettings { trust_domain: "prod.example", drain_timeout_ms: 60_000 };

    fn sandboxes(id: &str) -> Sandboxes {
        let sandbox = Sandbox::new(id.to_owned(), SandboxKind::Kata, std::process::id()).unwrap();
        Sandboxes::from([("pod-a".to_owned(), PodSandbox { ip: [10, 244, 1, 7].into(), sandbox })])
    }

    fn config(isolation: &str, ports: Value) -> NodeConfigSpec {
        let spec =
            json!({"workload_id": "web", "tenant": "shop", "pod_uid": "pod-a", "isolation": isolation, "ports": ports});
        let pod = NodePod { endpoint: serde_json::from_value(spec).unwrap(), ..NodePod::default() };
        NodeConfigSpec { pods: [("pod-a".to_owned(), pod)].into(), ..NodeConfigSpec::default() }
    }

    fn running() -> Vec<Placement> {
        let (placements, errors) = join(&config("shared", json!([])), &sandboxes("first"), &[], &NODE);
        assert_eq!((placements.len(), errors), (1, Vec::new()));
        placements
    }

    #[test]
    fn fits_limits_to_vm() {
        let qemu = Command::new("sh").args(["-c", "read _", "-m", "384M"]).stdin(Stdio::piped()).spawn();
        let qemu = KillOnDrop(qemu.unwrap());
        wait_until("the process has its arguments", || nova_kata::qemu::boot_memory_mib(qemu.0.id()).is_ok());

        let mut sandboxes = sandboxes("first");
        let sandbox = Sandbox::new("first".to_owned(), SandboxKind::Kata, qemu.0.id()).unwrap();
        sandboxes.get_mut("pod-a").unwrap().sandbox = sandbox;

        let mut config = config("shared", json!([]));
        let (placements, _) = join(&config, &sandboxes, &[], &NODE);
        let limits = &placements[0].endpoint.limits;
        assert_eq!((limits.max_connections, limits.wanted_relay_connections()), (384, 404));

        // Otherwise every change of the NodeConfig would restart the guest.
        assert_eq!(join(&config, &sandboxes, &placements, &NODE).0, placements);

        for (chosen, relay) in [(100, 404), (500, 520), (2000, 2020)] {
            let spec = &mut config.pods.get_mut("pod-a").unwrap().endpoint;
            spec.limits.insert("max_connections".to_owned(), chosen.into());

            let (placements, _) = join(&config, &sandboxes, &[], &NODE);
            let limits = &placements[0].endpoint.limits;
            assert_eq!((limits.max_connections, limits.wanted_relay_connections()), (chosen, relay));
        }
    }

    #[test]
    fn running_pod_gets_new_drain_timeout() {
        let node = NodeSettings { drain_timeout_ms: 90_000, ..NODE };
        let (placements, _) = join(&config("shared", json!([])), &sandboxes("first"), &running(), &node);
        assert_eq!(placements[0].endpoint.drain_timeout.as_secs(), 90);
    }

    #[test]
    fn only_the_end_of_its_sandbox_removes_a_pod() {
        let running = running();
        let empty = NodeConfigSpec::default();
        assert_eq!(join(&empty, &sandboxes("first"), &running, &NODE).0, running);

        let (kept, errors) = join(&config("shared", json!([{"port": 0}])), &sandboxes("first"), &running, &NODE);
        assert_eq!((&kept, errors.len()), (&running, 1));
        assert_eq!(join(&empty, &sandboxes("second"), &running, &NODE).0, []);
        assert_eq!(join(&config("shared", json!([])), &Sandboxes::new(), &running, &NODE).0, []);
    }

    #[test]
    fn running_pod_changes_ports_but_not_its_supervisor() {
        let next = config("dedicated", json!([{"name": "tcp-80", "port": 80, "mode": "mtls", "protocol": "tcp"}]));
        let (same, errors) = join(&next, &sandboxes("first"), &running(), &NODE);
        assert_eq!((same[0].endpoint.workload.ports.len(), same[0].dedicated, errors), (1, false, Vec::new()));
        assert!(join(&next, &sandboxes("second"), &running(), &NODE).0[0].dedicated);
    }
}
