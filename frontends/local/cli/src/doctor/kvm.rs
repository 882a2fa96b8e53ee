//! Checks that KVM works for this user and for the running node, and that no workload is emulated.

use std::path::Path;

use nova_agent::admin::client::send_request;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::guest::{Accel, KvmError};
use nova_local_client::emulation;

use super::{Check, Scope, problem};

pub(super) fn check(home: &Path, is_agent_hung: bool) -> Vec<Check> {
    if is_agent_hung {
        return Vec::from_iter(availability(None));
    }

    let run_dir = home.join("run");
    let kvm_error = send_request::<Option<KvmError>>(&run_dir, &AdminRequest::CheckKvm);
    let from_node = kvm_error.ok().map(|error| error.map_or(Ok(()), Err));

    let mut checks = Vec::from_iter(availability(from_node));
    if let Ok(status) = send_request(&run_dir, &AdminRequest::Status) {
        checks.extend(emulated_workloads(&status));
    }
    checks
}

/// Prefers the result of the node, which starts the VMs. Returns `None` without QEMU.
fn availability(from_node: Option<Result<(), KvmError>>) -> Option<Check> {
    let result = from_node.or_else(emulation::check_own_kvm)?;

    Some(match result {
        Ok(()) => Check::new("KVM", Scope::Microvm, Ok("runs a test VM".to_owned())),
        Err(error) => unavailable(&error),
    })
}

fn unavailable(error: &KvmError) -> Check {
    let fix = emulation::remedy(error);
    if emulation::is_allowed_by_env() {
        let detail = format!("{error}; NOVA_ALLOW_EMULATION is set, so new microVMs are emulated");
        return Check::new("KVM", Scope::Optional, problem(detail, fix));
    }

    let detail = format!("{error}; microVMs start only with --allow-emulation, which is not a security boundary");
    Check::new("KVM", Scope::Microvm, problem(detail, fix))
}

fn emulated_workloads(status: &NodeStatus) -> Option<Check> {
    let emulated = status.pods.iter().filter(|pod| pod.status.accel == Some(Accel::Tcg));
    let names: Vec<_> = emulated.map(|pod| pod.status.workload.as_str()).collect();
    if names.is_empty() {
        return None;
    }

    let detail = format!("these workloads are emulated, which is not a security boundary: {}", names.join(", "));
    let condition = if status.accel == Some(Accel::Kvm) { "" } else { "once KVM works; " };
    let fix = format!("nova restart {}  # {condition}runs each command again", names.join(" "));
    Some(Check::new("emulation", Scope::Optional, problem(detail, fix)))
}
