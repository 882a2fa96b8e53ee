//! The units of work. A job owns the state of one namespace or node while it runs, so jobs share no locks.

use std::collections::BTreeSet;

use nova_policy::queue::Turn;

use super::context::Context;
use super::namespace::NamespaceState;
use super::node::{NodeFindings, NodeState};
use super::share::Shares;
use crate::writes::Write;

/// One step for one namespace or node.
#[must_use]
pub(crate) struct Job {
    /// The name of the namespace or node.
    pub(super) name: String,
    pub(super) context: Context,
    pub(super) task: Task,
}

pub(super) enum Task {
    /// Computes the shares of a namespace, and stores its gate.
    Compile(Box<NamespaceState>),
    /// Signs the dedicated bundles of a namespace on one node.
    Sign(Box<NamespaceState>),
    /// Writes the NodeConfig and the labels of a node.
    Publish(Box<Publication>),
    /// Computes the statuses of a namespace.
    Report { state: Box<NamespaceState>, findings: Vec<NodeFindings>, statuses: Vec<Write> },
    /// Writes the statuses of a namespace.
    WriteStatuses(Vec<Write>),
}

pub(super) struct Publication {
    pub(super) state: NodeState,
    pub(super) shares: Shares,
    /// The lanes in which the node waited, and to which it returns if a write fails.
    pub(super) turn: Turn<String>,
    /// The namespaces that report once this job has finished.
    pub(super) waiting: BTreeSet<String>,
    pub(super) has_writes: bool,
}

impl Job {
    /// Does the computation, which can take long, and returns its writes. `now_ms` is the Unix time in milliseconds.
    pub(crate) fn run(&mut self, now_ms: u64) -> Vec<Write> {
        let context = &mut self.context;
        match &mut self.task {
            Task::Compile(state) => {
                state.translate_pods(context);
                state.review(context);
                state.compile(context);
                state.divide(context);
                Vec::from_iter(state.store_gate(&context.cluster))
            }
            Task::Sign(state) => {
                state.sign_next(context, now_ms);
                Vec::new()
            }
            Task::Publish(publication) => {
                let writes = publication.state.plan(&self.name, &publication.shares, context, now_ms);
                publication.has_writes = !writes.is_empty();
                writes
            }
            Task::Report { state, findings, statuses } => {
                *statuses = state.report(context, findings, now_ms);
                Vec::new()
            }
            Task::WriteStatuses(statuses) => std::mem::take(statuses),
        }
    }
}
