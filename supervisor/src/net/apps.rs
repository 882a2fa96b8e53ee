//! Connections to apps that run directly on the node and listen on a Unix socket in their pod's directory.
//!
//! A supervisor with access to that directory connects itself. Otherwise it requests a connected socket from the
//! broker.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nova_daemon::broker::{BrokerClientError, request_socket};
use nova_daemon::net::pod_socket;
use nova_daemon::net::unix::UnixStream;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::broker::{BrokerError, BrokerOperation, BrokerRequest};
use nova_proto::ids::PodUid;
use nova_proto::uds::{SocketFile, UdsRejectReason, socket_path};
use nova_supervisor_config::SocketConfig;

use super::backlog::BacklogQueues;
use crate::cause::log_cause;

/// Connector for apps' Unix sockets, with per-outcome dial counters.
#[derive(Debug, Default)]
pub struct AppSockets {
    /// `None` if app sockets are disabled on this node.
    config: Option<SocketConfig>,
    /// Successful dials, followed by one counter per entry of [`BrokerError::ALL`].
    dial_counts: [AtomicU64; 1 + BrokerError::ALL.len()],
    /// Whether the last request to the broker failed to reach it.
    broker_unreachable: AtomicBool,
    /// Dials waiting for apps whose listen backlog is full.
    backlog_queues: BacklogQueues,
}

impl AppSockets {
    /// Creates a connector from the `[sockets]` section.
    pub fn new(config: Option<SocketConfig>) -> Self {
        Self { config, ..Self::default() }
    }

    /// Returns the path of a pod's app socket, or the reason it is unavailable on this node.
    pub fn path(&self, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, UdsRejectReason> {
        socket_path(&self.config.as_ref().ok_or(UdsRejectReason::Disabled)?.root, pod, file)
    }

    pub fn broker(&self) -> Option<&Path> {
        self.config.as_ref()?.broker.as_deref()
    }

    /// Connects to an app, retrying for up to `timeout` while its listen backlog is full.
    pub async fn connect(&self, pod: &PodUid, file: &SocketFile, timeout: Duration) -> Result<UnixStream, BrokerError> {
        let opened = self.backlog_queues.connect(pod, file, timeout, || self.open(pod, file)).await;
        let connected = opened.and_then(into_async_stream);
        let index = connected.as_ref().err().and_then(|error| BrokerError::ALL.iter().position(|known| known == error));
        self.dial_counts[index.map_or(0, |index| 1 + index)].fetch_add(1, Ordering::Relaxed);
        connected
    }

    /// Returns the dial count for every outcome, including zero counts.
    pub(crate) fn dial_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let outcomes = std::iter::once("connected").chain(BrokerError::ALL.map(BrokerError::as_str));
        outcomes.zip(self.dial_counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    pub fn warnings(&self) -> impl Iterator<Item = Problem> {
        let mut warnings = Vec::new();
        if self.config.as_ref().is_some_and(|config| config.any_file_system) {
            let warning = "[sockets] any_file_system: sockets may be on file systems where other processes follow \
                           symlinks; the supervisor itself never does";
            warnings.push(Problem::new(ProblemCode::LabSettings, warning));
        }

        if let Some(broker) = self.broker()
            && self.broker_unreachable.load(Ordering::Relaxed)
        {
            let broker = broker.display();
            let warning = format!(
                "[sockets] broker: no response on {broker}, so apps on the node are unreachable; start the broker"
            );
            warnings.push(Problem::new(ProblemCode::BrokerUnavailable, warning));
        }

        warnings.into_iter()
    }

    async fn open(&self, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
        // Without a `[sockets]` section, endpoints that use app sockets have already been rejected.
        let config = self.config.as_ref().ok_or(BrokerError::Forbidden)?;
        if let Some(broker) = &config.broker {
            return self.open_via_broker(broker, pod, file).await;
        }

        let dir = pod_socket::open_dir(&config.root, pod)?;
        if !config.any_file_system && !pod_socket::is_csi_volume(dir.as_fd()) {
            return Err(BrokerError::UnmanagedDir);
        }

        pod_socket::connect_in(dir.as_fd(), file)
    }

    async fn open_via_broker(&self, broker: &Path, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
        let request = BrokerRequest { operation: BrokerOperation::Dial, pod: pod.clone(), file: file.clone() };
        let response = request_socket(broker, &request).await;
        self.broker_unreachable.store(matches!(response, Err(BrokerClientError::Unreachable(_))), Ordering::Relaxed);

        response.map_err(|error| match error {
            BrokerClientError::Rejected(error) => error,
            BrokerClientError::Unreachable(error) => {
                log_cause!(&error, "socket broker is unreachable");
                BrokerError::Failed
            }
        })
    }
}

fn into_async_stream(socket: OwnedFd) -> Result<UnixStream, BrokerError> {
    UnixStream::new(socket.into()).map_err(|error| {
        log_cause!(&error, "failed to register app connection");
        BrokerError::Failed
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use socket2::{Domain, SockAddr, Socket, Type};
    use tokio::time::timeout;

    use super::*;

    struct Fixture {
        dir: tempfile::TempDir,
        sockets: AppSockets,
    }

    impl Fixture {
        fn new(any_file_system: bool) -> Self {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("pod-a")).unwrap();
            let config = SocketConfig { root: dir.path().to_owned(), broker: None, any_file_system };
            Self { dir, sockets: AppSockets::new(Some(config)) }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("pod-a/app.sock")
        }

        async fn dial(&self, timeout: Duration) -> Result<UnixStream, BrokerError> {
            let pod = PodUid::new("pod-a").unwrap();
            let file = SocketFile::new("app.sock").unwrap();
            self.sockets.connect(&pod, &file, timeout).await
        }

        fn count(&self, outcome: &str) -> u64 {
            self.sockets.dial_counts().find(|(name, _)| *name == outcome).unwrap().1
        }
    }

    #[tokio::test]
    async fn counts_dial_outcomes() {
        let fixture = Fixture::new(true);
        assert_eq!(fixture.sockets.dial_counts().map(|(_, count)| count).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::Absent));
        let _listener = UnixListener::bind(fixture.path()).unwrap();
        fixture.dial(Duration::ZERO).await.unwrap();
        assert_eq!((fixture.count("connected"), fixture.count("absent"), fixture.count("symlink")), (1, 1, 0));
    }

    #[tokio::test]
    async fn rejects_unmanaged_dir_by_default() {
        let fixture = Fixture::new(false);
        let _listener = UnixListener::bind(fixture.path()).unwrap();
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::UnmanagedDir));
    }

    #[tokio::test]
    async fn warns_when_broker_unreachable() {
        let dir = tempfile::tempdir().unwrap();
        let broker = Some(dir.path().join("broker.sock"));
        let config = SocketConfig { root: dir.path().to_owned(), broker, any_file_system: false };
        let fixture = Fixture { dir, sockets: AppSockets::new(Some(config)) };
        assert_eq!(fixture.sockets.warnings().count(), 0);
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::Failed));

        let warning = fixture.sockets.warnings().next().unwrap();
        assert!(warning.message.contains("broker.sock"), "{warning}");
    }

    #[tokio::test]
    async fn waits_for_full_backlog() {
        let fixture = Fixture::new(true);
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&SockAddr::unix(fixture.path()).unwrap()).unwrap();
        listener.listen(1).unwrap();

        let mut connections = Vec::new();
        while let Ok(connection) = fixture.dial(Duration::ZERO).await {
            connections.push(connection);
            assert!(connections.len() < 100, "the backlog should be bounded");
        }

        assert_eq!(fixture.count("overloaded"), 1);
        let mut dial = std::pin::pin!(fixture.dial(Duration::from_secs(60)));
        let early = timeout(Duration::from_millis(20), dial.as_mut()).await;
        assert!(early.is_err(), "dial should wait while the backlog is full");

        let _accepted = listener.accept().unwrap();
        dial.await.unwrap();
    }
}
