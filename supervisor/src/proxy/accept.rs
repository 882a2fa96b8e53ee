//! Data-plane worker threads: one per core, each with its own runtime and listeners.
//!
//! A connection stays on the thread that accepted it, and shares nothing on its path with other threads.

use std::io;
use std::net::{SocketAddr, TcpListener as StdTcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use nova_daemon::guest::GuestSocket;
use nova_daemon::net::unix::UnixStream;
use nova_daemon::pressure::{AcceptBackoff, AcceptPressure};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions, RuntimeMetrics};
use tokio::sync::{mpsc, oneshot, watch};

use crate::conn::write_batch;
use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{AcceptPermit, AcceptorGuard, Admission, Endpoint, EndpointStage};
use crate::net::listen::BACKLOG as LISTEN_BACKLOG;

/// Capacity of a worker's job queue. Each endpoint queues only a few jobs, so a full queue means that the worker is
/// stuck. Connections that do not fit are closed.
const JOB_QUEUE_CAPACITY: usize = 4096;
/// I/O events that a worker takes from the kernel at once. A request passes between several tasks, and behind Tokio's
/// default of 1,024 others, its state would leave the CPU's cache at every step. With fewer, write batches are too small.
const MAX_IO_EVENTS: usize = 64;
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between calls to [`Service::tick`].
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of ticks without work after which a thread ticks only every [`IDLE_TICK_INTERVAL`]. They write the last audit
/// records and summaries.
const TICKS_BEFORE_IDLE: u32 = 20;
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(60);

/// A connection handler. Each worker thread creates its own instance, which never leaves the thread.
pub trait Service: 'static {
    /// Serves an inbound connection to a workload's port.
    fn serve_inbound(
        self: Rc<Self>,
        endpoint: Arc<Endpoint>,
        port: OpenPort,
        stream: TcpStream,
        peer_addr: SocketAddr,
    ) -> impl Future<Output = ()> + 'static;
    /// Serves an outbound connection from a guest, or from an app on the node if `socket` is set. Waits for `delay`
    /// first.
    fn serve_outbound(
        self: Rc<Self>,
        admission: Admission,
        delay: Duration,
        stream: UnixStream,
        socket: Option<EgressSocket>,
    ) -> impl Future<Output = ()> + 'static;
    /// Runs periodic housekeeping, every 100 ms.
    fn tick(&self);
    /// Returns whether housekeeping can wait until the thread gets a listener or a connection.
    fn is_idle(&self) -> bool {
        false
    }
    /// Passes on the audit records that the thread has buffered.
    fn submit_records(&self) {}
    /// Called once, after all of the thread's tasks have been dropped.
    fn stopped(&self);
}

/// The state of one port's accept loop.
struct PortListener {
    endpoint: Arc<Endpoint>,
    current: watch::Receiver<OpenPort>,
    backoff: AcceptBackoff,
    /// Keeps a drain from completing while the listen backlog may hold uncounted connections.
    accepting: AcceptorGuard,
}

/// The socket in a pod's directory on which an app on the node made an outbound connection.
///
/// The socket identifies the endpoint and the purpose, as the link and the hello do for a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EgressSocket {
    /// The general-purpose proxy socket.
    Proxy,
    /// The socket for one of the endpoint's dependencies, as `host:port`.
    Dependency(String),
}

/// An outbound connection that was admitted under the endpoint's connection limits.
pub struct GuestConnection {
    pub admission: Admission,
    /// The delay that the endpoint's connection rate limit imposes.
    pub delay: Duration,
    /// Counts the connection as pending until its task starts.
    pub pending: AcceptPermit,
    pub stream: GuestSocket,
    /// The socket that it arrived on, if it came from an app on the node rather than a guest.
    pub socket: Option<EgressSocket>,
}

enum Job {
    Listen { port: PortListener, socket: StdTcpListener },
    Guest(GuestConnection),
    Ping(oneshot::Sender<()>),
    SubmitRecords(SyncSender<()>),
    Stop(SyncSender<()>),
}

/// A handle to the worker threads. The default has none.
#[derive(Clone, Default)]
pub struct Workers {
    threads: Arc<[mpsc::Sender<Job>]>,
    runtimes: Arc<[RuntimeMetrics]>,
    next: Arc<AtomicUsize>,
    pressure: AcceptPressure,
}

impl Workers {
    /// Starts `count` threads, each of which creates its service with `new_service`.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned or `new_service` fails.
    pub fn start<S: Service>(
        count: usize,
        new_service: impl Fn() -> io::Result<S> + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let mut threads = Vec::with_capacity(count);
        let mut runtimes = Vec::with_capacity(count);
        for index in 0..count {
            let (jobs, queue) = mpsc::channel(JOB_QUEUE_CAPACITY);
            let (started, wait) = sync_channel(1);
            let new_service = new_service.clone();
            let thread = std::thread::Builder::new().name(format!("data-{index}"));
            thread.spawn(move || run(queue, new_service, &started))?;

            let runtime = wait.recv().map_err(|_| io::Error::other("a data-plane thread exited during startup"))??;
            runtimes.push(runtime);
            threads.push(jobs);
        }

        Ok(Self { threads: threads.into(), runtimes: runtimes.into(), ..Self::default() })
    }

    /// Returns the number of threads. A port needs one listening socket for each.
    pub fn count(&self) -> usize {
        self.threads.len()
    }

    /// Returns the number of tasks on all threads.
    pub(crate) fn task_count(&self) -> usize {
        self.runtimes.iter().map(RuntimeMetrics::num_alive_tasks).sum()
    }

    /// Returns the resource pressure state shared by all accept loops.
    pub fn pressure(&self) -> &AcceptPressure {
        &self.pressure
    }

    /// Accepts on `sockets`, one per thread, until the endpoint or port drains or the port is handed over to the other
    /// instance. Each connection is served under the value of `current` at the time of accept.
    pub fn listen(&self, endpoint: &Arc<Endpoint>, sockets: Vec<StdTcpListener>, current: &watch::Receiver<OpenPort>) {
        let spec = Arc::clone(&current.borrow().spec);
        // There is one socket per thread for each of the endpoint's addresses.
        for (thread, socket) in self.threads.iter().cycle().zip(sockets) {
            let port = PortListener {
                endpoint: Arc::clone(endpoint),
                current: current.clone(),
                backoff: self.pressure.accept_loop(),
                accepting: endpoint.register_acceptor(),
            };
            if thread.try_send(Job::Listen { port, socket }).is_err() {
                tracing::error!(workload = %endpoint.spec().workload.id, port = %spec.name, "a data-plane thread is stuck and will not serve this port");
            }
        }
    }

    /// Dispatches a guest connection to the next thread, round-robin. Returns false, and closes the connection, if that
    /// thread's queue is full.
    pub(crate) fn dispatch_guest(&self, connection: GuestConnection) -> bool {
        let thread = self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len();
        self.threads[thread].try_send(Job::Guest(connection)).is_ok()
    }

    /// Pings every thread and waits for the replies. Returns false if a thread has exited.
    pub(crate) async fn are_alive(&self) -> bool {
        for thread in &*self.threads {
            let (reply_tx, reply) = oneshot::channel();
            if thread.send(Job::Ping(reply_tx)).await.is_err() || reply.await.is_err() {
                return false;
            }
        }
        true
    }

    /// Blocks until every thread has submitted its buffered audit records. Returns false if one is stuck.
    pub(crate) fn submit_records(&self) -> bool {
        self.threads.iter().all(|thread| {
            let (done, wait) = sync_channel(1);
            thread.try_send(Job::SubmitRecords(done)).is_ok() && wait.recv_timeout(STOP_TIMEOUT).is_ok()
        })
    }

    /// Stops the threads. Their remaining tasks are dropped, so that audit records are written before the process
    /// exits.
    pub async fn stop(&self) {
        for thread in &*self.threads {
            let (done, wait) = sync_channel(1);
            let sent = tokio::time::timeout(STOP_TIMEOUT, thread.send(Job::Stop(done))).await;
            if matches!(sent, Ok(Ok(()))) {
                // A thread that misses the timeout is stuck, and the process exits without it.
                let _ = tokio::task::spawn_blocking(move || wait.recv_timeout(STOP_TIMEOUT)).await;
            }
        }
    }
}

fn run<S: Service>(
    mut queue: mpsc::Receiver<Job>,
    new_service: impl Fn() -> io::Result<S>,
    started: &SyncSender<io::Result<RuntimeMetrics>>,
) {
    let mut builder = Builder::new_current_thread();
    builder.enable_all().max_io_events_per_tick(MAX_IO_EVENTS);

    let runtime = match builder.build_local(LocalOptions::default()) {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(error))),
    };

    let stopped = runtime.block_on(async {
        let service = match new_service() {
            Ok(service) => Rc::new(service),
            Err(error) => {
                let _ = started.send(Err(error));
                return None;
            }
        };

        tokio::task::spawn_local(write_batch::run());
        let _ = started.send(Ok(runtime.metrics()));

        let mut tick = tokio::time::interval(TICK_INTERVAL);
        let mut idle_ticks = 0;
        loop {
            tokio::select! {
                job = queue.recv() => match job {
                    Some(Job::Stop(done)) => return Some((service, done)),
                    Some(job) => {
                        if idle_ticks == TICKS_BEFORE_IDLE {
                            tick.reset();
                        }
                        idle_ticks = 0;
                        start_job(&service, job);
                    }
                    None => return None,
                },
                _ = tick.tick() => {
                    service.tick();

                    // The task of the write batch always exists.
                    let is_idle = runtime.metrics().num_alive_tasks() <= 1 && service.is_idle();
                    idle_ticks = if is_idle { TICKS_BEFORE_IDLE.min(idle_ticks + 1) } else { 0 };
                    if idle_ticks == TICKS_BEFORE_IDLE {
                        tick.reset_after(IDLE_TICK_INTERVAL);
                    }
                }
            }
        }
    });

    // Drops every task, which writes their audit records to this thread's buffer.
    runtime.shutdown_background();
    if let Some((service, done)) = stopped {
        service.stopped();
        let _ = done.send(());
    }
}

fn start_job<S: Service>(service: &Rc<S>, job: Job) {
    match job {
        Job::Listen { port, socket } => match TcpListener::from_std(socket) {
            Ok(listener) => drop(tokio::task::spawn_local(accept_loop(Rc::clone(service), port, listener))),
            Err(error) => {
                tracing::error!(%error, port = %port.current.borrow().spec.name, "failed to register listener")
            }
        },
        Job::Guest(GuestConnection { admission, delay, pending, stream, socket }) => {
            if let Ok(stream) = UnixStream::new(stream) {
                let task = Rc::clone(service).serve_outbound(admission, delay, stream, socket);
                tokio::task::spawn_local(pending.run(task));
            }
        }
        Job::Ping(reply_tx) => drop(reply_tx.send(())),
        Job::SubmitRecords(done) => {
            service.submit_records();
            let _ = done.send(());
        }
        // Handled by `run`.
        Job::Stop(_) => {}
    }
}

async fn accept_loop<S: Service>(service: Rc<S>, port: PortListener, listener: TcpListener) {
    let PortListener { endpoint, current, mut backoff, accepting } = port;
    let serve = |pending: AcceptPermit, (stream, peer_addr)| {
        let open = current.borrow().clone();
        let task = Rc::clone(&service).serve_inbound(Arc::clone(&endpoint), open, stream, peer_addr);
        tokio::task::spawn_local(pending.run(task));
    };

    let mut stage = endpoint.watch_stage();
    let mut held = None;
    loop {
        let draining = stage.wait_for(|stage| *stage >= EndpointStage::Draining);
        let pending = tokio::select! {
            biased;
            // Checked before accepting, so that a continuous stream of clients cannot keep the port open.
            _ = draining => break,
            () = until_port_stops(&current) => break,
            pending = accept_next(&listener, &endpoint, &current, &mut backoff, &mut held) => pending,
        };

        if let Some(accepted) = held.take() {
            serve(pending, accepted);
        }
    }

    // Closing the listener would reset the connections in its backlog, so serve them first. Call `accept(2)` directly,
    // because Tokio may not have seen the readiness event for the latest ones.
    let listener = listener.into_std();
    let queued = || try_accept(listener.as_ref().ok()?);
    for _ in 0..=LISTEN_BACKLOG {
        let Some(accepted) = held.take().or_else(queued) else { break };
        serve(endpoint.acquire_accept_permit().await, accepted);
    }

    // Close before yielding, while the backlog is empty. The kernel's migration of queued connections can fail.
    drop(listener);

    // Let the spawned tasks start, so that their connections are counted.
    tokio::task::yield_now().await;
    drop(accepting);
}

/// Resolves once the port stops accepting. An update that drains the port and replaces it does not count.
async fn until_port_stops(current: &watch::Receiver<OpenPort>) {
    while current.borrow().stage() == PortStage::Open {
        let open = current.borrow().clone();
        open.wait_for(PortStage::HandedOver).await;
    }
}

/// Accepts a connection from the backlog without blocking.
fn try_accept(listener: &StdTcpListener) -> Option<(TcpStream, SocketAddr)> {
    let (stream, peer_addr) = listener.accept().ok()?;
    stream.set_nonblocking(true).ok()?;
    Some((TcpStream::from_std(stream).ok()?, peer_addr))
}

/// Accepts the next connection into `held`, and returns once it may be served.
///
/// Connections that arrive faster than the endpoint's rate limit, or faster than they are served, stay in the listen
/// backlog. There they are delayed rather than lost, and use no file descriptor.
async fn accept_next(
    listener: &TcpListener,
    endpoint: &Endpoint,
    port: &watch::Receiver<OpenPort>,
    backoff: &mut AcceptBackoff,
    held: &mut Option<(TcpStream, SocketAddr)>,
) -> AcceptPermit {
    *held = Some(backoff.next("callers", || listener.accept()).await);

    // A pod at its rate limit must not fail its liveness probe.
    let is_exempt = port.borrow().is_probe_port();
    let delay = if is_exempt { Duration::ZERO } else { endpoint.charge_connection() };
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
        let (first, mut running) = mpsc::channel(JOB_QUEUE_CAPACITY);
        let (second, hanging) = mpsc::channel(JOB_QUEUE_CAPACITY);

        tokio::spawn(async move {
            while let Some(Job::Ping(reply_tx)) = running.recv().await {
                reply_tx.send(()).unwrap();
            }
        });

        let workers = Workers { threads: [first, second].into(), ..Workers::default() };
        assert!(tokio::time::timeout(Duration::from_secs(60), workers.are_alive()).await.is_err());

        drop(hanging);
        assert!(!workers.are_alive().await);
    }
}
