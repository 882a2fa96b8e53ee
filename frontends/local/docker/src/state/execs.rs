//! The processes that clients have asked to run in containers. As under Docker, they do not outlast the server.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bollard_stubs::models::ExecConfig;
use nova_proto::container::{Message, WindowSize};
use tokio::sync::mpsc;

use super::records::ContainerRecord;
use super::table::lock;
use crate::error::{ApiError, Result};

/// The number of execs beyond which the oldest that is not running is forgotten.
const MAX_EXECS: usize = 4096;
/// Likewise for the length of their requests, in bytes.
const MAX_TOTAL_LEN: usize = 16 << 20;

/// One exec.
pub(crate) struct Exec {
    pub(crate) id: String,
    pub(crate) container: Arc<ContainerRecord>,
    pub(crate) config: ExecConfig,
    /// The length of the request for it, in bytes.
    pub(crate) request_len: usize,
    pub(crate) state: Mutex<ExecState>,
}

/// The progress of an [`Exec`].
#[derive(Clone, Default)]
pub(crate) struct ExecState {
    /// The size of its terminal at the start.
    pub(crate) size: WindowSize,
    /// Present while it runs.
    pub(crate) input: Option<mpsc::Sender<Message>>,
    /// Its PID inside the container, where clients use it to kill the process.
    pub(crate) pid: u32,
    pub(crate) exit_code: Option<u8>,
}

/// All execs, oldest first.
#[derive(Default)]
pub(crate) struct Execs(Mutex<VecDeque<Arc<Exec>>>);

impl Execs {
    pub(crate) fn insert(&self, exec: Exec) {
        let mut execs = lock(&self.0);
        let mut total_len: usize = execs.iter().map(|exec| exec.request_len).sum();

        while (execs.len() >= MAX_EXECS || total_len > MAX_TOTAL_LEN)
            && let Some(oldest) = execs.iter().position(|exec| lock(&exec.state).input.is_none())
        {
            total_len -= execs[oldest].request_len;
            execs.remove(oldest);
        }

        execs.push_back(exec.into());
    }

    pub(crate) fn get(&self, id: &str) -> Result<Arc<Exec>> {
        let exec = lock(&self.0).iter().rfind(|exec| exec.id == id).cloned();
        exec.ok_or_else(|| ApiError::not_found(format!("No such exec instance: {id}")))
    }
}
