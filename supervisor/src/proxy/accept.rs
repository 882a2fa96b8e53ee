//! The data-plane threads: one per core, each with its own runtime and its own listeners. A connection lives and dies on
//! the thread that accepted it; nothing on its path is shared with another thread.

use std::io;
use std::net::{SocketAddr, TcpListener as StdTcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_daemon::guest::GuestSocket;
use nova_daemon::pressure::{AcceptBackoff, AcceptPressure};
use nova_daemon::unix::UnixStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::LocalSet;

use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{AcceptorGuard, Admission, Endpoint, AcceptPermit, EndpointStage};
use crate::net::listen::BACKLOG as LISTEN_BACKLOG;

/// Jobs on the way to one thread, a few of each endpoint. A full queue means the thread is stuck; what does not fit is closed.
const JOB_QUEUE_CAPACITY: usize = 4096;
/// How long a thread may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a thread does its housekeeping.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// What a thread does with connections. Made on the thread, never leaves it.
pub trait Service: 'static {
    /// Somebody connected to a port of a workload.
    fn serve_inbound(
        self: Rc<Self>,
        endpoint: Arc<Endpoint>,
        port: OpenPort,
        stream: TcpStream,
        peer_addr: SocketAddr,
    ) -> impl Future<Output = ()> + 'static;
    /// A guest connected, or an app of this node `on` a socket. The connection waits for `turn` before it is served.
    fn serve_outbound(
        self: Rc<Self>,
        admission: Admission,
        delay: Duration,
        stream: UnixStream,
        socket: Option<EgressSocket>,
    ) -> impl Future<Output = ()> + 'static;
    /// Called every 100 ms.
    fn tick(&self);
    /// Called once, after everything that ran on the thread was dropped.
    fn stopped(&self);
}

/// A port that connections are accepted for.
struct PortListener {
    endpoint: Arc<Endpoint>,
    open: OpenPort,
    backoff: AcceptBackoff,
    /// Keeps a drain from ending while the port may hold connections that are not counted.
    accepting: AcceptorGuard,
}

/// A socket in the folder of a pod, on which its app calls out. It says whose connection it is and what for, which for a guest its link and
/// its hello say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EgressSocket {
    /// The proxy.
    Proxy,
    /// One of the endpoint's dependencies: `host:port`.
    Dependency(String),
}

/// A connection of a guest that has its place under the caps.
pub struct GuestConnection {
    /// Its place.
    pub admission: Admission,
    /// How long it waits for its turn under the endpoint's rate.
    pub delay: Duration,
    /// The connection's place among those whose task has not begun.
    pub pending: AcceptPermit,
    /// The connection itself.
    pub stream: GuestSocket,
    /// Where it came from, if that was no guest but an app of this node.
    pub socket: Option<EgressSocket>,
}

enum Job {
    Listen { port: PortListener, socket: StdTcpListener },
    Guest(GuestConnection),
    Ping(oneshot::Sender<()>),
    Stop(std::sync::mpsc::SyncSender<()>),
}

/// The threads, as the rest of the process sees them.
#[derive(Clone)]
pub struct Workers {
    threads: Arc<[mpsc::Sender<Job>]>,
    next: Arc<AtomicUsize>,
    pressure: AcceptPressure,
}

impl Workers {
    /// Starts `count` threads; each makes its service with `make`.
    ///
    /// # Errors
    /// When a thread cannot be started or its service cannot be made.
    pub fn start<S: Service>(
        count: usize,
        new_service: impl Fn() -> io::Result<S> + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let mut threads = Vec::with_capacity(count);
        for index in 0..count {
            let (jobs, queue) = mpsc::channel(JOB_QUEUE_CAPACITY);
            let (started, wait) = std::sync::mpsc::sync_channel(1);
            let new_service = new_service.clone();
            std::thread::Builder::new().name(format!("data-{index}")).spawn(move || run(queue, new_service, &started))?;
            wait.recv().map_err(|_| io::Error::other("a data-plane thread ended while it started"))??;
            threads.push(jobs);
        }
        Ok(Self { threads: threads.into(), next: Arc::default(), pressure: AcceptPressure::default() })
    }

    /// How many threads there are: a port needs as many listening sockets.
    #[must_use]
    pub fn count(&self) -> usize {
        self.threads.len()
    }

    /// Whether all accept loops can accept.
    #[must_use]
    pub fn pressure(&self) -> &AcceptPressure {
        &self.pressure
    }

    /// Accepts on `sockets`, one per thread, until the endpoint or the port drains, or the port is left.
    pub fn listen(
        &self,
        endpoint: &Arc<Endpoint>,
        port: &nova_model::Port,
        sockets: Vec<StdTcpListener>,
        stage: &watch::Receiver<PortStage>,
    ) {
        let spec = Arc::new(port.clone());
        // One for each thread, and for each address of the endpoint.
        for (thread, socket) in self.threads.iter().cycle().zip(sockets) {
            let port = PortListener {
                endpoint: Arc::clone(endpoint),
                open: OpenPort::new(Arc::clone(&spec), stage.clone()),
                backoff: self.pressure.accept_loop(),
                accepting: endpoint.register_acceptor(),
            };
            if thread.try_send(Job::Listen { port, socket }).is_err() {
                tracing::error!(workload = %endpoint.spec().workload.id, port = %spec.name, "a data-plane thread is stuck: the port is not served by it");
            }
        }
    }

    /// Gives a guest's connection to the next thread in turn; false when that thread is so far behind that the connection
    /// was closed instead.
    #[must_use]
    pub fn dispatch_guest(&self, connection: GuestConnection) -> bool {
        let thread = self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len();
        self.threads[thread].try_send(Job::Guest(connection)).is_ok()
    }

    /// Waits until every thread has answered; false when one has ended.
    pub async fn are_alive(&self) -> bool {
        for thread in &*self.threads {
            let (reply_tx, reply) = oneshot::channel();
            if thread.send(Job::Ping(reply_tx)).await.is_err() || reply.await.is_err() {
                return false;
            }
        }
        true
    }

    /// Ends the threads: what still runs on them is dropped, so that its records are written before the process ends.
    pub async fn stop(&self) {
        for thread in &*self.threads {
            let (done, wait) = std::sync::mpsc::sync_channel(1);
            let sent = tokio::time::timeout(STOP_TIMEOUT, thread.send(Job::Stop(done))).await;
            if matches!(sent, Ok(Ok(()))) {
                // A thread that does not answer in time is stuck; the process ends without it.
                let _ = tokio::task::spawn_blocking(move || wait.recv_timeout(STOP_TIMEOUT)).await;
            }
        }
    }
}

fn run<S: Service>(
    mut queue: mpsc::Receiver<Job>,
    new_service: impl Fn() -> io::Result<S>,
    started: &std::sync::mpsc::SyncSender<io::Result<()>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(error))),
    };
    let local = LocalSet::new();
    let stopped = local.block_on(&runtime, async {
        let service = match new_service() {
            Ok(service) => Rc::new(service),
            Err(error) => {
                let _ = started.send(Err(error));
                return None;
            }
        };
        let _ = started.send(Ok(()));
        let mut tick = tokio::time::interval(TICK_INTERVAL);
        loop {
            tokio::select! {
                job = queue.recv() => match job {
                    Some(Job::Stop(done)) => return Some((service, done)),
                    Some(job) => start_job(&service, job),
                    None => return None,
                },
                _ = tick.tick() => service.tick(),
            }
        }
    });
    // This drops every task, and the records of all tasks go to this thread's buffer.
    drop(local);
    if let Some((service, done)) = stopped {
        service.stopped();
        let _ = done.send(());
    }
}

fn start_job<S: Service>(service: &Rc<S>, job: Job) {
    match job {
        Job::Listen { port, socket } => match TcpListener::from_std(socket) {
            Ok(listener) => drop(tokio::task::spawn_local(accept_loop(Rc::clone(service), port, listener))),
            Err(error) => tracing::error!(%error, port = %port.open.spec.name, "a listener cannot be registered"),
        },
        Job::Guest(GuestConnection { admission, delay, pending, stream, socket }) => {
            if let Ok(stream) = UnixStream::new(stream) {
                tokio::task::spawn_local(pending.run(Rc::clone(service).serve_outbound(admission, delay, stream, socket)));
            }
        }
        Job::Ping(reply_tx) => drop(reply_tx.send(())),
        // Ends the thread instead of starting something on it: see `run`.
        Job::Stop(_) => {}
    }
}

async fn accept_loop<S: Service>(service: Rc<S>, port: PortListener, listener: TcpListener) {
    let PortListener { endpoint, open, mut backoff, accepting } = port;
    let serve = |pending: AcceptPermit, (stream, peer_addr)| {
        let task = Rc::clone(&service).serve_inbound(Arc::clone(&endpoint), open.clone(), stream, peer_addr);
        tokio::task::spawn_local(pending.run(task));
    };
    let mut stage = endpoint.watch_stage();
    let mut held = None;
    loop {
        let draining = stage.wait_for(|stage| *stage >= EndpointStage::Draining);
        let pending = tokio::select! {
            biased;
            // Before the next connection: somebody who connects without a pause must not keep the port open.
            _ = draining => break,
            () = open.wait_for(PortStage::HandedOver) => break,
            pending = accept_next(&listener, &endpoint, &mut backoff, &mut held) => pending,
        };
        if let Some(accepted) = held.take() {
            serve(pending, accepted);
        }
    }
    // What the kernel had accepted before we close would be reset: serve it, up to what its queue can hold. The kernel is asked itself: the
    // runtime may not have heard yet of those who came last.
    let listener = listener.into_std();
    let queued = || try_accept(listener.as_ref().ok()?);
    for _ in 0..=LISTEN_BACKLOG {
        let Some(accepted) = held.take().or_else(queued) else { break };
        serve(endpoint.acquire_accept_permit().await, accepted);
    }
    // Their tasks have begun, and so are counted, before this one has its turn again.
    tokio::task::yield_now().await;
    // First: a drain that is over has no socket left that the kernel could choose.
    drop(listener);
    drop(accepting);
}

/// A connection that waits in the kernel's queue.
fn try_accept(listener: &StdTcpListener) -> Option<(TcpStream, SocketAddr)> {
    let (stream, peer_addr) = listener.accept().ok()?;
    stream.set_nonblocking(true).ok()?;
    Some((TcpStream::from_std(stream).ok()?, peer_addr))
}

/// Puts the next connection into `waiting`, and returns when it is its turn. Connections that come faster than the endpoint's
/// rate, or than they are served, stay in the kernel's queue meanwhile: they are late, not lost, and cost no descriptor.
async fn accept_next(
    listener: &TcpListener,
    endpoint: &Endpoint,
    backoff: &mut AcceptBackoff,
    held: &mut Option<(TcpStream, SocketAddr)>,
) -> AcceptPermit {
    *held = Some(backoff.next("callers", || listener.accept()).await);
    let delay = endpoint.charge_connection();
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    endpoint.acquire_accept_permit().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn liveness_fails_if_any_thread_is_stuck() {
        let ((first, mut running), (second, hanging)) = (mpsc::channel(JOB_QUEUE_CAPACITY), mpsc::channel(JOB_QUEUE_CAPACITY));
        tokio::spawn(async move {
            while let Some(Job::Ping(reply_tx)) = running.recv().await {
                reply_tx.send(()).expect("somebody waits");
            }
        });
        let workers = Workers { threads: [first, second].into(), next: Arc::default(), pressure: AcceptPressure::default() };
        assert!(tokio::time::timeout(Duration::from_secs(60), workers.are_alive()).await.is_err());
        drop(hanging);
        assert!(!workers.are_alive().await);
    }
}
