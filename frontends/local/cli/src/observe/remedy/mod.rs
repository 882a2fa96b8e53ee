//! Completes the explanations of `nova-audit` with remedies, which differ between the local node and a cluster.

mod cluster;
mod local;

use nova_audit::{Outcome, SyscallEvent};
use nova_engine::method_guard::INVALID_OVERRIDE;
use nova_local_api::Workload;

use super::event::Event;
use crate::output::escape;

/// The place where a decision was made.
#[derive(Clone, Copy)]
pub(super) enum Deployment<'a> {
    /// The local node, with the record's workload if it is known.
    Local(Option<&'a Workload>),
    Cluster,
    /// A node with any other agent, for which the shared explanations are written.
    Platform,
}

/// Explains the recorded outcome in escaped sentences.
pub(super) fn explanation(event: &Event, deployment: Deployment<'_>) -> String {
    let text = match event.syscall() {
        Some(syscall) => explain_syscall(syscall, deployment),
        None => explain_network(event, deployment),
    };

    let mut text = escape(text.trim_end());
    match event.network().method_override().map(escape).as_deref() {
        Some(INVALID_OVERRIDE) => text += " It has an invalid method override, so it needs a rule for all methods.",
        Some(method) => {
            text +=
                &format!(" A header or parameter asks the server to execute it as {method}, so it needs both methods.");
        }
        None => {}
    }

    text
}

fn explain_network(event: &Event, deployment: Deployment<'_>) -> String {
    let record = event.network();
    let port = describe_port(event, deployment);
    let cause = record.explain_with_port(&port);
    if record.outcome() == Outcome::Closed {
        return cause;
    }

    match (record.reason.known(), deployment) {
        (Some(reason), Deployment::Local(_)) => local::network(record, reason, cause),
        (Some(reason), Deployment::Cluster) => cluster::network(record, reason, cause, &port),
        (Some(_), Deployment::Platform) => cause,
        (None, _) => explain_unknown(cause, deployment),
    }
}

fn explain_syscall(event: &SyscallEvent, deployment: Deployment<'_>) -> String {
    let cause = event.explain();
    match (event.reason.known(), deployment) {
        (Some(reason), Deployment::Local(_)) => local::syscall(reason, cause),
        (Some(reason), Deployment::Cluster) => cluster::syscall(reason, cause),
        (Some(_), Deployment::Platform) => cause,
        (None, _) => explain_unknown(cause, deployment),
    }
}

/// Completes the explanation of a reason from another release.
fn explain_unknown(cause: String, deployment: Deployment<'_>) -> String {
    match deployment {
        Deployment::Local(_) => format!("{cause} `nova doctor` checks the node."),
        Deployment::Cluster | Deployment::Platform => cause,
    }
}

/// Names the port of an inbound call as the user knows it.
fn describe_port(event: &Event, deployment: Deployment<'_>) -> String {
    if let Some(port) = event.port() {
        return format!("port {port}");
    }

    if let Deployment::Local(Some(owner)) = deployment
        && let Some((_, port)) = owner.named_published().find(|(name, _)| *name == event.network().dest_host)
    {
        return format!("port {} (published on {})", port.target, port.listen);
    }

    "its published port".to_owned()
}
