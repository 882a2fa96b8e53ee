//! What servers and loops share.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::capability::Lack;
use crate::load::{load, tell_mistakes};
use crate::pods::{Node, Pods};

/// The agent, as its servers and loops see it.
#[derive(Debug)]
pub struct Agent {
    node: Arc<Node>,
    pods: Mutex<Pods>,
    mistakes: Mutex<Vec<String>>,
    /// What keeps workloads from this node now.
    lacks: watch::Sender<Vec<Lack>>,
    gentle_stop: watch::Sender<bool>,
}

impl Agent {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            pods: Mutex::new(Pods::new(Arc::clone(&node))),
            node,
            mistakes: Mutex::default(),
            lacks: watch::Sender::new(vec![Lack::of_a_start()]),
            gentle_stop: watch::Sender::new(false),
        }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) fn pods(&self) -> MutexGuard<'_, Pods> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn mistakes(&self) -> Vec<String> {
        self.mistakes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Notes what is wrong with the placements as they are now.
    pub(crate) fn note_mistakes(&self, mistakes: Vec<String>) {
        *self.mistakes.lock().unwrap_or_else(PoisonError::into_inner) = mistakes;
    }

    pub(crate) fn lacks(&self) -> &watch::Sender<Vec<Lack>> {
        &self.lacks
    }

    /// Drains everything; the agent ends when that is done.
    pub(crate) fn stop_gently(&self) {
        self.pods().end(true);
        self.gentle_stop.send_replace(true);
    }

    /// Whether everything drains because somebody asked for it.
    pub(crate) fn stops_gently(&self) -> bool {
        *self.gentle_stop.borrow()
    }

    /// Takes what the placements file says now; one with mistakes changes nothing.
    pub(crate) fn reload(&self, path: &Path, node: Option<&str>, trust_domain: Option<&str>) {
        let mistakes = match load(path, node, trust_domain) {
            Ok(placements) => {
                tracing::info!(placements = placements.len(), "loaded {}", path.display());
                self.pods().place(placements);
                Vec::new()
            }
            Err(mistakes) => {
                tell_mistakes(&mistakes, "nothing was changed");
                mistakes
            }
        };
        self.note_mistakes(mistakes);
    }
}
