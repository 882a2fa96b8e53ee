//! The NRI plugin, through which containerd reports sandboxes and lets the agent adjust containers.
//!
//! ```text
//! RunPodSandbox    check the sandbox, publish it, wait for its endpoint     fails if the guest has failed
//! CreateContainer  check the container, wait for the endpoint, adjust       fails until a supervisor serves the pod
//! StartContainer   wait for the other supervisor                            does not fail on timeout
//! StopPodSandbox   withdraw the sandbox, wait for its connections to close
//! ```
//!
//! containerd drops a plugin that misses its deadline, so every wait ends before that. The kubelet retries a failed
//! CreateContainer, whereas a failed StartContainer counts as a failure of the container.
//!
//! Events are not reliable: containerd sends no StopPodSandbox for a sandbox that predates its own restart. A sandbox is
//! therefore also withdrawn when its process exits.

pub(crate) mod api;
mod confine;
mod connection;
mod container;
mod frame;
mod pod;
mod shares;
mod socket_volume;
mod vsock;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_agent::Agent;
use nova_agent::guest::EXPORT_DIR;
use nova_agent::pods::{Phase, PodStatus};
use nova_kube_api::names::{RUNC_CLASS, is_nova_class};
use prost::{DecodeError, Message};
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

pub(crate) use self::confine::check_mounts;
use self::container::ContainerError;
pub(crate) use self::pod::PodSandbox;
use self::pod::SandboxError;
use self::vsock::UnguardedScan;
use crate::context::Context;
use crate::host;
use crate::read_only::{ContainerName, ReadOnlyMounts};

const SOCKET: &str = "/run/nri/nri.sock";
/// If CreateContainer times out or the connection ends, NRI 0.11 continues without the adjustment, and still counts the
/// plugin as present for `required-plugins`. A validator that does not respond fails the container, so the plugin is
/// also one, and accepts everything.
const EVENTS: [i32; 5] = [
    api::RUN_POD_SANDBOX,
    api::STOP_POD_SANDBOX,
    api::CREATE_CONTAINER,
    api::VALIDATE_CONTAINER_ADJUSTMENT,
    api::START_CONTAINER,
];
const NRI_REMEDY: &str = "check that containerd runs with NRI enabled";
const SYNC_REMEDY: &str = "see containerd's log, and delete any pod whose environment takes megabytes";
/// Name of the plugin in the node's health.
const COMPONENT: &str = "nri";
/// Upper bound for a wait. containerd sends one request at a time, so a wait delays every pod on the node.
const MAX_WAIT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum pause after a connection that ended before Synchronize did.
const MAX_RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of a container of any handler. NRI 0.11 sends at least four pods and four containers in each Synchronize
/// message of 4 MiB. If they do not fit, no plugin can connect, and containerd may panic.
const MAX_CONTAINER_LEN: usize = 512 << 10;
/// Interval between checks for stopped sandboxes and failed guests.
const REAP_INTERVAL: Duration = Duration::from_millis(500);

/// The running sandboxes, by pod UID.
pub(crate) type Sandboxes = BTreeMap<String, PodSandbox>;

/// The state of the plugin, which outlives its connections.
pub(crate) struct Plugin {
    pub(crate) context: Context,
    pub(crate) agent: Arc<Agent>,
    pub(crate) sandboxes: watch::Sender<Sandboxes>,
    pub(crate) read_only: ReadOnlyMounts,
}

/// The progress of a connection. containerd sends Configure, then Synchronize, and then the other requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Connecting,
    Configured,
    Synchronized,
}

/// The end of a connection to containerd.
struct Disconnect {
    stage: Stage,
    cause: String,
}

/// The delay after connections that end before Synchronize.
struct ResyncBackoff {
    next: Duration,
}

/// A failed request. The kubelet shows its text in an Event of the pod.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("invalid NRI request: {0}")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Container(#[from] ContainerError),
    #[error(transparent)]
    Confine(#[from] confine::ConfineError),
    #[error("the container's environment, arguments and mounts exceed 512 KiB: move data into a volume")]
    TooLarge,
    #[error("cannot locate the agent's release directory: {0}")]
    Release(std::io::Error),
    #[error("cannot protect the container's read-only mounts from its VM: {0:#}")]
    ReadOnly(anyhow::Error),
    #[error("the pod's network has failed: {0}")]
    Failed(String),
    #[error("the pod's network is not ready yet: {0}; the kubelet will retry")]
    NotReady(String),
}

/// Returns the sandboxes of the pods that were adopted from the previous agent.
pub(crate) fn restore(agent: &Agent) -> Sandboxes {
    let mut sandboxes = Sandboxes::new();
    for placement in agent.pods().placements() {
        let uid = placement.pod_uid().to_owned();
        if let Some(sandbox) = placement.sandbox {
            sandboxes.insert(uid, PodSandbox { ip: placement.endpoint.ip, sandbox });
        }
    }
    sandboxes
}

impl Plugin {
    /// Serves containerd, and reconnects whenever the connection ends.
    pub(crate) async fn run(self) -> Infallible {
        tokio::select! {
            never = self.serve() => never,
            never = self.reap() => never,
        }
    }

    async fn serve(&self) -> Infallible {
        self.context.health.set(COMPONENT, Some("connecting to containerd".to_owned()));

        let mut backoff = ResyncBackoff::new();
        loop {
            let Disconnect { stage, cause } = self.serve_connection().await;
            if stage == Stage::Synchronized {
                backoff.reset();
            }

            let (remedy, delay) = match stage {
                Stage::Configured => (SYNC_REMEDY, backoff.next_delay()),
                Stage::Connecting | Stage::Synchronized => (NRI_REMEDY, RECONNECT_INTERVAL),
            };
            self.context.health.set(COMPONENT, Some(format!("not connected to {SOCKET}: {cause}; {remedy}")));
            sleep(delay).await;
        }
    }

    async fn serve_connection(&self) -> Disconnect {
        let requests = AtomicUsize::new(0);
        let scan = Mutex::default();
        let handle = |request| async {
            requests.fetch_add(1, Ordering::Relaxed);
            self.handle(request, &scan).await.map_err(|error| format!("nova: {error}"))
        };

        let cause = match connection::serve(Path::new(SOCKET), handle).await {
            Ok(()) => "connection closed".to_owned(),
            Err(error) => error.to_string(),
        };

        let stage = match requests.into_inner() {
            0 => Stage::Connecting,
            1 => Stage::Configured,
            _ => Stage::Synchronized,
        };
        Disconnect { stage, cause }
    }

    /// Withdraws stopped sandboxes, and destroys those whose guest has failed so that the kubelet replaces them.
    async fn reap(&self) -> Infallible {
        loop {
            self.withdraw(|sandbox| !sandbox.is_running());

            for (uid, PodSandbox { sandbox, .. }) in &self.sandboxes.borrow().clone() {
                if let Err(error @ RequestError::Failed(_)) = self.check_running(uid, &sandbox.id) {
                    tracing::warn!(pod = uid, "destroying sandbox {}: {error}", sandbox.id);
                    sandbox.destroy();
                }
            }

            // These containers have never started.
            for container in self.read_only.containers() {
                if !self.sandboxes.borrow().contains_key(&container.uid) {
                    self.remove_read_only_mounts(container).await;
                }
            }

            sleep(REAP_INTERVAL).await;
        }
    }

    async fn handle(&self, request: api::Request, scan: &Mutex<UnguardedScan>) -> Result<Vec<u8>, RequestError> {
        // The margin covers the delivery of the request and the response on a busy node.
        let timeout = Duration::from_nanos(request.timeout_nano.unsigned_abs());
        let deadline = Instant::now() + (timeout * 3 / 4).min(MAX_WAIT);

        let payload = &*request.payload;
        match request.method.as_str() {
            "Configure" => {
                let events = EVENTS.iter().map(|event| 1 << (event - 1)).sum();
                Ok(api::ConfigureResponse { events }.encode_to_vec())
            }
            "Synchronize" => {
                let request = api::SynchronizeRequest::decode(payload)?;
                let mut scan = scan.lock().await;
                Ok(self.synchronize(&request, &mut scan).encode_to_vec())
            }
            "CreateContainer" => {
                let request = api::CreateContainerRequest::decode(payload)?;
                self.create_container(&request, deadline).await
            }
            "StateChange" => {
                let event = api::StateChangeEvent::decode(payload)?;
                self.change_state(&event, deadline).await?;
                Ok(Vec::new())
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Publishes the sandboxes that started while the plugin was not connected. None is withdrawn here, because a
    /// running sandbox has no PID in the request if its shim is slow to respond.
    fn synchronize(&self, request: &api::SynchronizeRequest, scan: &mut UnguardedScan) -> api::SynchronizeResponse {
        for pod in request.pods.iter().filter(|pod| is_nova_class(&pod.runtime_handler)) {
            // CreateContainer reports the error.
            if let Ok(sandbox) = self.admit(pod) {
                self.publish(&pod.uid, sandbox);
            }
        }

        scan.add(&self.context.options.vsock, request);
        if !request.more {
            std::mem::take(scan).report();
            self.context.health.set(COMPONENT, None);
        }

        api::SynchronizeResponse { more: request.more }
    }

    async fn change_state(&self, event: &api::StateChangeEvent, deadline: Instant) -> Result<(), RequestError> {
        let pod = &event.pod;
        if !is_nova_class(&pod.runtime_handler) {
            return Ok(());
        }

        match event.event {
            api::RUN_POD_SANDBOX => {
                let sandbox = self.admit(pod)?;
                pod::check_interfaces(pod)?;

                self.publish(&pod.uid, sandbox);
                if let Err(error @ RequestError::Failed(_)) = self.wait_until_running(pod, deadline).await {
                    return Err(error);
                }
            }
            api::START_CONTAINER => {
                // Kata has made its own mounts by now.
                if pod.runtime_handler != RUNC_CLASS {
                    let api::Container { name, .. } = Message::decode(&*event.container)?;
                    self.remove_read_only_mounts(ContainerName { uid: pod.uid.clone(), name }).await;
                }

                let config = Arc::clone(&self.context.config.borrow());
                let unstored = config.pods.get(&pod.uid).map_or(&[][..], |listed| &listed.identity_credentials);

                poll_until(deadline, || async {
                    crate::supervisors::check_serving(&self.agent, &pod.uid, unstored).await.is_ok()
                })
                .await;
            }
            api::STOP_POD_SANDBOX => {
                let was_published = self.withdraw(|sandbox| sandbox.id == pod.id);
                if was_published {
                    // The pod's network is removed next, and clients should see their connections close before that.
                    poll_until(deadline, || async { self.agent.pods().status_of(&pod.uid).is_none() }).await;
                }
            }
            _ => {}
        }

        Ok(())
    }

    async fn create_container(
        &self,
        api::CreateContainerRequest { pod, container }: &api::CreateContainerRequest,
        deadline: Instant,
    ) -> Result<Vec<u8>, RequestError> {
        if container.len() > MAX_CONTAINER_LEN {
            return Err(RequestError::TooLarge);
        }
        if !is_nova_class(&pod.runtime_handler) {
            let linux = vsock::adjust_ordinary(&self.context.options.vsock, pod, container)?;
            let adjust = api::ContainerAdjustment { linux, ..Default::default() };
            return Ok(api::CreateContainerResponse { adjust }.encode_to_vec());
        }

        let sandbox = self.admit(pod)?;
        let container = Message::decode(&**container)?;
        container::admit(&container)?;
        if pod.runtime_handler != RUNC_CLASS {
            container::check_kata_devices(&container)?;
        }

        let ip = sandbox.ip;
        self.publish(&pod.uid, sandbox);
        let status = self.wait_until_running(pod, deadline).await?;

        let export_dir = status.private_dir.join(EXPORT_DIR);
        let bin_dir = bin_dir()?;
        let mut adjust = container::adjust(&container, ip, &export_dir, &bin_dir);
        adjust.linux = vsock::adjust_nova(pod, &container.linux);

        if pod.runtime_handler != RUNC_CLASS {
            // The placement outlives the pod's entry in the NodeConfig.
            let placements = self.agent.pods().placements();
            if let Some(placement) = placements.iter().find(|placement| placement.pod_uid() == pod.uid) {
                adjust.mounts.extend(socket_volume::guest_mounts(&pod.uid, &placement.socket.volumes, &container));
            }

            let mounts = self.add_read_only_mounts(&pod.uid, &container, adjust.mounts).await;
            adjust.mounts = mounts.map_err(RequestError::ReadOnly)?;
        }

        if let Some(ticket) = confine::ticket(&self.context, &self.agent, &pod.uid, &container, deadline).await? {
            confine::adjust(&container, &ticket, &mut adjust);
            if pod.runtime_handler == RUNC_CLASS {
                adjust.hooks = Some(confine::mount_hook(&export_dir, &bin_dir));
            }
        }

        Ok(api::CreateContainerResponse { adjust }.encode_to_vec())
    }

    /// Returns the `added` mounts and the container's own that have changed, with read-only mounts as their sources.
    async fn add_read_only_mounts(
        &self,
        uid: &str,
        container: &api::Container,
        added: Vec<api::Mount>,
    ) -> anyhow::Result<Vec<api::Mount>> {
        let is_replaced = |own: &api::Mount| added.iter().any(|mount| mount.destination == own.destination);
        let kept = container.mounts.iter().filter(|own| !is_replaced(own));
        let mut mounts: Vec<_> = added.iter().chain(kept).cloned().collect();

        let name = ContainerName { uid: uid.to_owned(), name: container.name.clone() };
        let read_only = self.read_only.clone();
        let add = move || shares::replace_sources(&read_only, &name, &mut mounts).map(|()| mounts);
        let mut mounts = spawn_blocking(|| host::run(add)).await???;

        mounts.retain(|mount| !container.mounts.contains(mount));
        Ok(mounts)
    }

    async fn remove_read_only_mounts(&self, container: ContainerName) {
        let read_only = self.read_only.clone();
        let remove = move || read_only.remove_container(&container);

        let result = async { spawn_blocking(|| host::run(remove)).await?? };
        if let Err(error) = result.await {
            tracing::warn!("{error:#}");
        }
    }

    async fn wait_until_running(&self, pod: &api::PodSandbox, deadline: Instant) -> Result<PodStatus, RequestError> {
        let check = || self.check_running(&pod.uid, &pod.id);
        poll_until(deadline, || async { !matches!(check(), Err(RequestError::NotReady(_))) }).await;
        check()
    }

    /// Returns the pod's status if its guest runs in the sandbox `id` and a supervisor serves it.
    fn check_running(&self, uid: &str, id: &str) -> Result<PodStatus, RequestError> {
        let Some(status) = self.agent.pods().status_of(uid) else {
            let rejection = self.context.config.borrow().rejected_pods.get(uid).cloned();
            return Err(RequestError::NotReady(rejection.unwrap_or("the pod is not in this node's NodeConfig".into())));
        };

        match (status.sandbox.as_deref() == Some(id), status.phase) {
            (true, Phase::Running) => Ok(status),
            (true, Phase::Failed | Phase::Exited) => Err(RequestError::Failed(status.reason)),
            _ if status.reason.is_empty() => Err(RequestError::NotReady("its guest is starting".into())),
            _ => {
                let acks = self.agent.node().table.statuses(uid, status.generation).into_iter();
                let detail = acks.filter_map(|ack| Some(ack.status?.message)).find(|message| !message.is_empty());
                Err(RequestError::NotReady(detail.unwrap_or(status.reason)))
            }
        }
    }

    fn admit(&self, pod: &api::PodSandbox) -> Result<PodSandbox, SandboxError> {
        pod::admit(pod, self.context.options.allow_host_namespaces)
    }

    fn publish(&self, uid: &str, sandbox: PodSandbox) {
        self.sandboxes.send_if_modified(|all| {
            let previous = all.insert(uid.to_owned(), sandbox.clone());
            previous != Some(sandbox)
        });
    }

    /// Removes the matching sandboxes, and returns whether there were any.
    fn withdraw(&self, matches: impl Fn(&nova_agent::guest::Sandbox) -> bool) -> bool {
        self.sandboxes.send_if_modified(|all| {
            let before = all.len();
            all.retain(|_, entry| !matches(&entry.sandbox));
            all.len() < before
        })
    }
}

impl ResyncBackoff {
    fn new() -> Self {
        Self { next: RECONNECT_INTERVAL }
    }

    fn reset(&mut self) {
        self.next = RECONNECT_INTERVAL;
    }

    fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 4).min(MAX_RESYNC_INTERVAL);
        delay
    }
}

/// Returns the release directory, from which the agent runs. It has the same path on the host.
fn bin_dir() -> Result<PathBuf, RequestError> {
    let program = std::env::current_exe().map_err(RequestError::Release)?;
    Ok(program.with_file_name(""))
}

async fn poll_until<F: Future<Output = bool>>(deadline: Instant, is_done: impl Fn() -> F) {
    let poll = async {
        while !is_done().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout_at(deadline, poll).await;
}

#[cfg(test)]
mod tests;
