//! Connections to apps that run on the node itself and listen on a Unix socket in the folder of their pod. A supervisor that may open
//! sockets there does so; another one asks the broker, and gets the connection from it.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nova_daemon::broker::{BrokerClientError, request_socket};
use nova_daemon::socket_in;
use nova_daemon::unix::UnixStream;
use nova_proto::broker::{BrokerRequest, BrokerError, BrokerOperation};
use nova_proto::ids::PodUid;
use nova_proto::uds::{UdsRejectReason, SocketFile, socket_path};

use super::waiting::BacklogQueues;
use crate::config::SocketConfig;

/// The sockets of apps on this node, and how often dialling them went how.
#[derive(Debug, Default)]
pub struct AppSockets {
    /// None: this node reaches no sockets of apps.
    config: Option<SocketConfig>,
    /// Connections first, then each refusal in the order of [`Refusal::ALL`].
    dial_counts: [AtomicU64; 1 + BrokerError::ALL.len()],
    /// The broker did not answer the last question.
    broker_unreachable: AtomicBool,
    /// Those who wait for an app whose queue is full.
    backlog_queues: BacklogQueues,
}

impl AppSockets {
    /// As `[sockets]` says.
    #[must_use]
    pub fn new(config: Option<SocketConfig>) -> Self {
        Self { config, ..Self::default() }
    }

    /// Where the socket of a pod's app is.
    ///
    /// # Errors
    /// Why this node reaches none there.
    pub fn path(&self, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, UdsRejectReason> {
        socket_path(&self.config.as_ref().ok_or(UdsRejectReason::Disabled)?.root, pod, file)
    }

    /// The broker's socket, if this node has a broker.
    #[must_use]
    pub fn broker(&self) -> Option<&Path> {
        self.config.as_ref()?.broker.as_deref()
    }

    /// Connects to an app. While its queue is full, it is tried again for as long as `patience` lasts.
    ///
    /// # Errors
    /// Why there is no connection.
    pub async fn connect(&self, pod: &PodUid, file: &SocketFile, timeout: Duration) -> Result<UnixStream, BrokerError> {
        let opened = self.backlog_queues.connect(pod, file, timeout, || self.open(pod, file)).await;
        let connected = opened.and_then(into_async_stream);
        let index = connected.as_ref().err().and_then(|error| BrokerError::ALL.iter().position(|known| known == error));
        self.dial_counts[index.map_or(0, |index| 1 + index)].fetch_add(1, Ordering::Relaxed);
        connected
    }

    /// How often dialling went how, also where that is never.
    pub fn dial_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let outcomes = std::iter::once("connected").chain(BrokerError::ALL.map(BrokerError::as_str));
        outcomes.zip(self.dial_counts.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// What an operator should know.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let config = self.config.as_ref();
        let symlink_warning = config.is_some_and(|config| config.any_file_system).then(|| {
            "[sockets] any_file_system: sockets are opened where others on the node may follow links, although the supervisor follows none"
                .to_owned()
        });
        let broker =
            config.and_then(|config| config.broker.as_ref()).filter(|_| self.broker_unreachable.load(Ordering::Relaxed));
        let broker = broker.map(|broker| {
            format!(
                "[sockets] broker: nobody answers on {}, so apps on the node are not reached; start it",
                broker.display()
            )
        });
        symlink_warning.into_iter().chain(broker)
    }

    async fn open(&self, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
        // Where there is no section, endpoints with such a socket were refused before.
        let config = self.config.as_ref().ok_or(BrokerError::Forbidden)?;
        match &config.broker {
            Some(broker) => self.open_via_broker(broker, pod, file).await,
            None => {
                let dir = socket_in::open_dir(&config.root, pod)?;
                if !config.any_file_system && !socket_in::is_csi_volume(dir.as_fd()) {
                    return Err(BrokerError::UnmanagedDir);
                }
                socket_in::connect_in(dir.as_fd(), file)
            }
        }
    }

    async fn open_via_broker(&self, broker: &Path, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
        let request = BrokerRequest { operation: BrokerOperation::Dial, pod: pod.clone(), file: file.clone() };
        let response = request_socket(broker, &request).await;
        self.broker_unreachable.store(matches!(response, Err(BrokerClientError::Unreachable(_))), Ordering::Relaxed);
        response.map_err(|error| match error {
            BrokerClientError::Rejected(error) => error,
            BrokerClientError::Unreachable(error) => {
                tracing::debug!(%error, "the broker does not answer");
                BrokerError::Failed
            }
        })
    }
}

fn into_async_stream(socket: OwnedFd) -> Result<UnixStream, BrokerError> {
    UnixStream::new(socket.into()).map_err(|error| {
        tracing::debug!(%error, "the connection to an app cannot be used");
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
            let dir = tempfile::tempdir().expect("a folder");
            std::fs::create_dir(dir.path().join("pod-a")).expect("made");
            let config = SocketConfig { root: dir.path().to_owned(), broker: None, any_file_system };
            Self { dir, sockets: AppSockets::new(Some(config)) }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("pod-a/app.sock")
        }

        async fn dial(&self, timeout: Duration) -> Result<UnixStream, BrokerError> {
            let (pod, file) = (PodUid::new("pod-a").expect("a uid"), SocketFile::new("app.sock").expect("a name"));
            self.sockets.connect(&pod, &file, timeout).await
        }

        fn count(&self, outcome: &str) -> u64 {
            self.sockets.dial_counts().find(|(name, _)| *name == outcome).expect("counted from zero").1
        }
    }

    #[tokio::test]
    async fn counts_dial_outcomes() {
        let fixture = Fixture::new(true);
        assert_eq!(fixture.sockets.dial_counts().map(|(_, count)| count).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::Absent));
        let _listener = UnixListener::bind(fixture.path()).expect("bound");
        fixture.dial(Duration::ZERO).await.expect("connected");
        assert_eq!((fixture.count("connected"), fixture.count("absent"), fixture.count("symlink")), (1, 1, 0));
    }

    #[tokio::test]
    async fn rejects_unmanaged_dir_by_default() {
        let fixture = Fixture::new(false);
        let _listener = UnixListener::bind(fixture.path()).expect("bound");
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::UnmanagedDir));
    }

    #[tokio::test]
    async fn warns_when_broker_unreachable() {
        let dir = tempfile::tempdir().expect("a folder");
        let broker = Some(dir.path().join("broker.sock"));
        let config = SocketConfig { root: dir.path().to_owned(), broker, any_file_system: false };
        let fixture = Fixture { dir, sockets: AppSockets::new(Some(config)) };
        assert_eq!(fixture.sockets.warnings().count(), 0);
        assert_eq!(fixture.dial(Duration::ZERO).await.err(), Some(BrokerError::Failed));
        let warning = fixture.sockets.warnings().next().expect("a warning");
        assert!(warning.contains("broker.sock"), "{warning}");
    }

    #[tokio::test]
    async fn waits_for_full_backlog() {
        let fixture = Fixture::new(true);
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).expect("a socket");
        listener.bind(&SockAddr::unix(fixture.path()).expect("short")).expect("bound");
        listener.listen(1).expect("listens");
        let mut connections = Vec::new();
        while let Ok(connection) = fixture.dial(Duration::ZERO).await {
            connections.push(connection);
            assert!(connections.len() < 100, "the queue has an end");
        }
        assert_eq!(fixture.count("overloaded"), 1);
        let mut dial = std::pin::pin!(fixture.dial(Duration::from_secs(60)));
        assert!(timeout(Duration::from_millis(20), dial.as_mut()).await.is_err(), "it waits");
        let _accepted = listener.accept().expect("the first one of the queue");
        dial.await.expect("as soon as there is room");
    }
}
