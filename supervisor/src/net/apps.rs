//! Connections to apps that run on the node itself and listen on a Unix socket in the folder of their pod. A supervisor that may open
//! sockets there does so; another one asks the broker, and gets the connection from it.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nova_daemon::broker::{AskError, ask};
use nova_daemon::socket_in;
use nova_daemon::unix::UnixStream;
use nova_proto::broker::{Question, Refusal, What};
use nova_proto::ids::PodUid;
use nova_proto::uds::{Reason, SocketFile, socket_path};

use super::waiting::Lines;
use crate::config::SocketConfig;

/// The sockets of apps on this node, and how often dialling them went how.
#[derive(Debug, Default)]
pub struct AppSockets {
    /// None: this node reaches no sockets of apps.
    config: Option<SocketConfig>,
    /// Connections first, then each refusal in the order of [`Refusal::ALL`].
    dials: [AtomicU64; 1 + Refusal::ALL.len()],
    /// The broker did not answer the last question.
    lacks_broker: AtomicBool,
    /// Those who wait for an app whose queue is full.
    lines: Lines,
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
    pub fn path(&self, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, Reason> {
        socket_path(&self.config.as_ref().ok_or(Reason::Disabled)?.root, pod, file)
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
    pub async fn connect(&self, pod: &PodUid, file: &SocketFile, patience: Duration) -> Result<UnixStream, Refusal> {
        let opened = self.lines.pass(pod, file, patience, || self.open(pod, file)).await;
        let connected = opened.and_then(registered);
        let place = connected.as_ref().err().and_then(|refusal| Refusal::ALL.iter().position(|one| one == refusal));
        self.dials[place.map_or(0, |place| 1 + place)].fetch_add(1, Ordering::Relaxed);
        connected
    }

    /// How often dialling went how, also where that is never.
    pub fn dials(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let outcomes = std::iter::once("connected").chain(Refusal::ALL.map(Refusal::as_str));
        outcomes.zip(self.dials.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// What an operator should know.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let config = self.config.as_ref();
        let links = config.is_some_and(|config| config.any_file_system).then(|| {
            "[sockets] any_file_system: sockets are opened where others on the node may follow links, although the supervisor follows none"
                .to_owned()
        });
        let broker =
            config.and_then(|config| config.broker.as_ref()).filter(|_| self.lacks_broker.load(Ordering::Relaxed));
        let broker = broker.map(|broker| {
            format!(
                "[sockets] broker: nobody answers on {}, so apps on the node are not reached; start it",
                broker.display()
            )
        });
        links.into_iter().chain(broker)
    }

    async fn open(&self, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, Refusal> {
        // Where there is no section, endpoints with such a socket were refused before.
        let config = self.config.as_ref().ok_or(Refusal::Forbidden)?;
        match &config.broker {
            Some(broker) => self.ask(broker, pod, file).await,
            None => {
                let folder = socket_in::folder(&config.root, pod)?;
                if !config.any_file_system && !socket_in::is_carrier(folder.as_fd()) {
                    return Err(Refusal::NotOurs);
                }
                socket_in::open_in(folder.as_fd(), file)
            }
        }
    }

    async fn ask(&self, broker: &Path, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, Refusal> {
        let question = Question { what: What::Dial, pod: pod.clone(), file: file.clone() };
        let answer = ask(broker, &question).await;
        self.lacks_broker.store(matches!(answer, Err(AskError::Unreachable(_))), Ordering::Relaxed);
        answer.map_err(|error| match error {
            AskError::Refused(refusal) => refusal,
            AskError::Unreachable(error) => {
                tracing::debug!(%error, "the broker does not answer");
                Refusal::Failed
            }
        })
    }
}

fn registered(socket: OwnedFd) -> Result<UnixStream, Refusal> {
    UnixStream::new(socket.into()).map_err(|error| {
        tracing::debug!(%error, "the connection to an app cannot be used");
        Refusal::Failed
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use socket2::{Domain, SockAddr, Socket, Type};
    use tokio::time::timeout;

    use super::*;

    struct Node {
        dir: tempfile::TempDir,
        sockets: AppSockets,
    }

    impl Node {
        fn new(any_file_system: bool) -> Self {
            let dir = tempfile::tempdir().expect("a folder");
            std::fs::create_dir(dir.path().join("pod-a")).expect("made");
            let config = SocketConfig { root: dir.path().to_owned(), broker: None, any_file_system };
            Self { dir, sockets: AppSockets::new(Some(config)) }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("pod-a/app.sock")
        }

        async fn dial(&self, patience: Duration) -> Result<UnixStream, Refusal> {
            let (pod, file) = (PodUid::new("pod-a").expect("a uid"), SocketFile::new("app.sock").expect("a name"));
            self.sockets.connect(&pod, &file, patience).await
        }

        fn count(&self, outcome: &str) -> u64 {
            self.sockets.dials().find(|(name, _)| *name == outcome).expect("counted from zero").1
        }
    }

    #[tokio::test]
    async fn every_outcome_is_counted_from_zero() {
        let node = Node::new(true);
        assert_eq!(node.sockets.dials().map(|(_, count)| count).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(node.dial(Duration::ZERO).await.err(), Some(Refusal::Absent));
        let _listener = UnixListener::bind(node.path()).expect("bound");
        node.dial(Duration::ZERO).await.expect("connected");
        assert_eq!((node.count("connected"), node.count("absent"), node.count("symlink")), (1, 1, 0));
    }

    #[tokio::test]
    async fn a_folder_that_the_carrier_has_not_made_needs_the_key_that_says_so() {
        let node = Node::new(false);
        let _listener = UnixListener::bind(node.path()).expect("bound");
        assert_eq!(node.dial(Duration::ZERO).await.err(), Some(Refusal::NotOurs));
    }

    #[tokio::test]
    async fn a_broker_that_is_not_there_is_told_to_the_operator() {
        let dir = tempfile::tempdir().expect("a folder");
        let broker = Some(dir.path().join("broker.sock"));
        let config = SocketConfig { root: dir.path().to_owned(), broker, any_file_system: false };
        let node = Node { dir, sockets: AppSockets::new(Some(config)) };
        assert_eq!(node.sockets.warnings().count(), 0);
        assert_eq!(node.dial(Duration::ZERO).await.err(), Some(Refusal::Failed));
        let told = node.sockets.warnings().next().expect("a warning");
        assert!(told.contains("broker.sock"), "{told}");
    }

    #[tokio::test]
    async fn a_full_queue_is_waited_for_within_the_callers_patience() {
        let node = Node::new(true);
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).expect("a socket");
        listener.bind(&SockAddr::unix(node.path()).expect("short")).expect("bound");
        listener.listen(1).expect("listens");
        let mut held = Vec::new();
        while let Ok(connection) = node.dial(Duration::ZERO).await {
            held.push(connection);
            assert!(held.len() < 100, "the queue has an end");
        }
        assert_eq!(node.count("overloaded"), 1);
        let mut dialling = std::pin::pin!(node.dial(Duration::from_secs(60)));
        assert!(timeout(Duration::from_millis(20), dialling.as_mut()).await.is_err(), "it waits");
        let _accepted = listener.accept().expect("the first one of the queue");
        dialling.await.expect("as soon as there is room");
    }
}
