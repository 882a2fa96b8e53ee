//! State shared by the agent's servers and background tasks.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::watch;

use crate::capability::MissingCapability;
use crate::lock;
use crate::placement::load::{load_placements, print_diagnostics};
use crate::pods::{Node, Pods};

/// The node agent's shared state.
#[derive(Debug)]
pub struct Agent {
    node: Arc<Node>,
    pods: Mutex<Pods>,
    diagnostics: Mutex<Vec<String>>,
    /// Missing capabilities that currently prevent this node from running workloads.
    missing_capabilities: watch::Sender<Vec<MissingCapability>>,
    graceful_shutdown: watch::Sender<bool>,
}

impl Agent {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            pods: Mutex::new(Pods::new(Arc::clone(&node))),
            node,
            diagnostics: Mutex::default(),
            missing_capabilities: watch::Sender::new(vec![MissingCapability::starting()]),
            graceful_shutdown: watch::Sender::new(false),
        }
    }

    /// Returns the state that all pods share.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Locks the set of pods.
    pub fn pods(&self) -> MutexGuard<'_, Pods> {
        lock(&self.pods)
    }

    pub(crate) fn diagnostics(&self) -> Vec<String> {
        lock(&self.diagnostics).clone()
    }

    /// Replaces the diagnostics for the current placements.
    pub fn set_diagnostics(&self, diagnostics: Vec<String>) {
        *lock(&self.diagnostics) = diagnostics;
    }

    /// Returns the missing capabilities that currently prevent this node from running workloads.
    pub fn missing_capabilities(&self) -> &watch::Sender<Vec<MissingCapability>> {
        &self.missing_capabilities
    }

    /// Drains all pods. The agent exits once they have stopped.
    pub fn shut_down_gracefully(&self) {
        self.pods().stop_all(true);
        self.graceful_shutdown.send_replace(true);
    }

    /// Returns whether a graceful shutdown has been requested.
    pub fn is_shutting_down(&self) -> bool {
        *self.graceful_shutdown.borrow()
    }

    /// Waits until a graceful shutdown has been requested.
    pub async fn shutdown_requested(&self) {
        // The sender lives as long as the agent.
        let _ = self.graceful_shutdown.subscribe().wait_for(|is_requested| *is_requested).await;
    }

    /// Reloads the placements file and reconciles the pods. An invalid file changes nothing.
    pub(crate) fn reload(&self, path: &Path, node: Option<&str>, trust_domain: Option<&str>) {
        let diagnostics = match load_placements(path, node, trust_domain) {
            Ok(placements) => {
                tracing::info!(placements = placements.len(), "loaded {}", path.display());
                self.pods().reconcile(placements);
                Vec::new()
            }
            Err(report) => {
                print_diagnostics(&report, "keeping the current placements");
                report.problems.iter().map(ToString::to_string).collect()
            }
        };
        self.set_diagnostics(diagnostics);
    }
}
