//! The opt-in to emulated microVMs. It is part of a workload's record, and the node agent enforces it at every boot.

use nova_agent::admin::AdminRequest;
use nova_agent::admin::client::ClientError;
use nova_agent::guest::{KvmError, check_kvm};
use nova_daemon::error_chain::format_error_chain;
use nova_local::{admin, host};
use nova_local_api::WorkloadSpec;
use nova_proto::spec::Runtime;

use crate::node::LocalNode;
use crate::note::Note;

/// A microVM that the node would not boot, or a failure to find that out.
#[derive(Debug, thiserror::Error)]
pub enum EmulationError {
    #[error(
        "KVM does not work: {error}\n\
         fix: {remedy}\n\
         or pass `--allow-emulation`, which is slow and is not a security boundary"
    )]
    NestedNeedsKvm { error: KvmError, remedy: &'static str },
    #[error(
        "KVM does not work: {error}\n\
         fix: {remedy}\n\
         or create the workload with weaker isolation:\n  \
         `--isolation container` shares the host's kernel\n  \
         `--allow-emulation` is slow and is not a security boundary"
    )]
    NeedsKvm { error: KvmError, remedy: &'static str },
    #[error("failed to check KVM: {}", format_error_chain(.0))]
    Check(ClientError),
    #[error(transparent)]
    Status(#[from] ClientError),
    #[error(transparent)]
    Node(#[from] nova_local_api::Error),
}

/// Returns whether the environment stands in for `--allow-emulation`.
pub fn is_allowed_by_env() -> bool {
    std::env::var_os("NOVA_ALLOW_EMULATION").is_some_and(|value| value == "1")
}

/// Fails with the alternatives if the node would refuse to boot the workload, and warns if it would emulate it.
pub fn check(node: &LocalNode, workload: &WorkloadSpec) -> Result<(), EmulationError> {
    if workload.runtime() == Runtime::Container {
        return Ok(());
    }

    node.client().ensure_running()?;
    let error = match admin::request::<Option<KvmError>>(node.home(), &AdminRequest::CheckKvm) {
        Ok(Some(error)) => error,
        Ok(None) => return Ok(()),
        // The node has no microVMs, and says so when it is asked for one.
        Err(_) if admin::status(node.home())?.accel.is_none() => return Ok(()),
        Err(error) => return Err(EmulationError::Check(error)),
    };

    if workload.guest.allow_emulation {
        node.note(Note::Emulation);
        return Ok(());
    }

    let remedy = remedy(&error);
    if workload.guest.options.nested {
        return Err(EmulationError::NestedNeedsKvm { error, remedy });
    }

    Err(EmulationError::NeedsKvm { error, remedy })
}

/// Returns the remedy for the node's error. A node keeps the groups of the login that started it.
pub fn remedy(error: &KvmError) -> &'static str {
    if matches!(error, KvmError::Denied(_)) && check_own_kvm() == Some(Ok(())) {
        return "nova node stop  # the node started before you had access";
    }
    error.remedy()
}

/// Checks KVM as a node that this process started would. Returns `None` without QEMU.
pub fn check_own_kvm() -> Option<Result<(), KvmError>> {
    let qemu = host::find(host::QEMU)?;
    Some(check_kvm(&qemu))
}
