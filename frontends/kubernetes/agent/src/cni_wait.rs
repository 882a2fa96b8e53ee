//! The socket on which `nova-cni` waits until a pod may start.
//!
//! The client sends the pod's UID and a newline. The response is one line: `ok`, or the reason for the pod's Event.
//! CNI ADD may block, unlike NRI, so everything that does not need the sandbox is awaited here.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use nova_agent::Agent;
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_kube_api::names::KATA_CLASS;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;
use crate::secrets::Secrets;
use crate::supervisors::bundles::RequiredBundle;

/// Well below the kubelet's timeout for creating a sandbox, so that the reason reaches the user.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_REQUEST_LEN: u64 = 256;

/// Decides when a pod may start.
pub(crate) struct CniWaitServer {
    pub(crate) context: Context,
    pub(crate) agent: Arc<Agent>,
    pub(crate) secrets: Secrets,
}

impl CniWaitServer {
    /// Serves `listener`, to which only root can connect. The kubelet's limit on pods bounds the clients.
    pub(crate) async fn serve(self, listener: UnixListener) -> Infallible {
        let server = Arc::new(self);
        let mut clients = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok(stream) => {
                    clients.spawn(Arc::clone(&server).respond(stream));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
            while clients.try_join_next().is_some() {}
        }
    }

    async fn respond(self: Arc<Self>, mut stream: UnixStream) -> std::io::Result<()> {
        let mut uid = String::new();
        let mut reader = BufReader::new((&mut stream).take(MAX_REQUEST_LEN));
        timeout(REQUEST_TIMEOUT, reader.read_line(&mut uid)).await??;

        let response = match self.wait(uid.trim()).await {
            Ok(()) => "ok".to_owned(),
            Err(reason) => reason.replace('\n', " "),
        };
        stream.write_all(format!("{response}\n").as_bytes()).await
    }

    async fn wait(&self, uid: &str) -> Result<(), String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut bundle = None;
        loop {
            if let Some(reason) = self.context.config.borrow().rejected_pods.get(uid) {
                return Err(reason.clone());
            }

            match self.check(uid, &mut bundle).await {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// `bundle` keeps the first bundle that includes the pod, so that a busy node's later ones cannot delay it.
    async fn check(&self, uid: &str, bundle: &mut Option<RequiredBundle>) -> Result<(), String> {
        if let Some(problem) = self.context.health.problem() {
            return Err(problem);
        }

        let config = Arc::clone(&self.context.config.borrow());
        let Some(pod) = config.pods.get(uid) else {
            let node = &self.context.options.node;
            return Err(format!("the pod is not in NodeConfig {node}; check that nova-controller runs"));
        };

        // A node keeps its label, and so still receives pods, if its Kata installation breaks.
        if pod.runtime_class == KATA_CLASS
            && let Some(message) = crate::kata::unavailable_message(&self.context.status.borrow())
        {
            return Err(message);
        }

        let bundle = match bundle {
            Some(bundle) => bundle,
            None => bundle.insert(RequiredBundle::new(&config, pod)?),
        };

        self.secrets.check(pod)?;
        bundle.check_active(&self.agent).await
    }
}
