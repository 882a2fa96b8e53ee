//! Tests of the monitor against a scripted guest.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_proto::container::{Message, MessageReader, WindowSize};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::link::{CONSOLE_PORT, hybrid_connect};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::task::JoinHandle;

use super::*;

const TOKEN: [u8; 16] = [7; 16];
const SIZE: WindowSize = WindowSize { rows: 24, columns: 80 };

struct Fixture {
    _root: tempfile::TempDir,
    dir: PathBuf,
    guest: UnixListener,
    monitor: JoinHandle<Result<(), MonitorError>>,
}

struct Peer(MessageReader<ReadHalf<UnixStream>>, WriteHalf<UnixStream>);

impl Fixture {
    fn start(wait_for_attach: bool) -> Self {
        Self::with_time_limit(wait_for_attach, None)
    }

    fn with_time_limit(wait_for_attach: bool, time_limit: Option<TimeLimit>) -> Self {
        let root = tempfile::tempdir().unwrap();
        // Longer than `sun_path`.
        let dir = root.path().join("d".repeat(120));
        let path = root.path().join("monitor.json");
        std::fs::create_dir(&dir).unwrap();
        std::fs::create_dir(root.path().join("pod")).unwrap();
        let guest = address(root.path());
        let config = MonitorConfig {
            guest,
            console_token: TOKEN,
            dir: dir.clone(),
            wait_for_attach,
            has_clock: true,
            tty: false,
            stdin: true,
            time_limit,
        };
        std::fs::write(&path, serde_json::to_vec(&config).unwrap()).unwrap();
        let guest = UnixListener::bind(root.path().join("pod/v.sock")).unwrap();
        Self { _root: root, dir, guest, monitor: tokio::spawn(async move { run(&path).await }) }
    }

    /// Accepts a console session, and checks its hello and first message.
    async fn accept(&self, first: Message) -> Peer {
        if matches!(first, Message::Start(_)) {
            let mut clock = self.accept_hello().await;
            assert!(matches!(clock.0.next().await.unwrap(), Message::Clock(_)));
        }

        let mut peer = self.accept_hello().await;
        peer.expect([first]).await;
        peer
    }

    async fn accept_hello(&self) -> Peer {
        let mut stream = self.guest.accept().await.unwrap();
        let hello = Hello { kind: HelloKind::Console, framing: Framing::Raw, token: TOKEN, target: String::new() };
        let connect = (hybrid_connect(CONSOLE_PORT).into_bytes(), &b"OK 1\n"[..]);
        for (expected, response) in [connect, (hello.encode().unwrap(), &[HelloStatus::Ok as u8])] {
            let mut received = vec![0; expected.len()];
            stream.read_exact(&mut received).await.unwrap();
            assert_eq!(received, expected);
            stream.write_all(response).await.unwrap();
        }

        Peer::new(stream)
    }

    async fn client(&self, first: Message) -> Peer {
        loop {
            if let Ok(stream) = connect(&self.dir).await {
                let mut peer = Peer::new(stream);
                peer.send([first]).await;
                return peer;
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Peer {
    fn new(stream: UnixStream) -> Self {
        let (reader, writer) = split(stream);
        Self(MessageReader::new(reader), writer)
    }

    async fn send(&mut self, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            message.write(&mut self.1).await.unwrap();
        }
    }

    async fn expect(&mut self, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            assert_eq!(self.0.next().await.unwrap(), message);
        }
    }
}

fn address(root: &Path) -> GuestAddress {
    GuestAddress::Hybrid { guest_root: root.to_owned(), pod_uid: "pod".into(), file: "v.sock".into() }
}

/// More output than the socket buffers hold.
fn bulk_output() -> impl Iterator<Item = Message> {
    (0..32).map(|index| Message::Stdout(vec![index; 64 * 1024]))
}

#[tokio::test]
async fn records_output_and_status() {
    let fixture = Fixture::start(false);
    let mut guest = fixture.accept(Message::Start(WindowSize::default())).await;
    assert_eq!(fixture.dir.join("console.sock").metadata().unwrap().mode() & 0o777, 0o600);
    guest.send([Message::Started, Message::Stdout(b"out".into()), Message::Stderr(b"err".into())]).await;
    guest.send([Message::Health(true), Message::Exit(3)]).await;
    fixture.monitor.await.unwrap().unwrap();

    let status = ContainerStatus::read(&fixture.dir).unwrap();
    assert_eq!((status.exit_code, status.is_healthy), (Some(3), Some(true)));
    assert!(status.started_at.is_some());
    let chunks = LogReader::new(&fixture.dir).read().unwrap();
    let chunks: Vec<_> = chunks.iter().map(|chunk| (chunk.is_stderr, &chunk.data[..])).collect();
    assert_eq!(chunks, [(false, &b"out"[..]), (true, b"err")]);
}

#[tokio::test]
async fn time_limit_needs_no_cooperation() {
    let limit = TimeLimit { duration: Duration::ZERO, stop_signal: 15, stop_timeout: Duration::from_secs(600) };
    let fixture = Fixture::with_time_limit(false, Some(limit));
    let mut guest = fixture.accept(Message::Start(WindowSize::default())).await;
    guest.send([Message::Started]).await;
    let _ignored = fixture.accept(Message::Signal(15)).await;

    tokio::time::pause();
    fixture.monitor.await.unwrap().unwrap();

    let status = ContainerStatus::read(&fixture.dir).unwrap();
    assert!(status.is_timed_out && status.exit_code == Some(124));
}

#[tokio::test]
async fn relays_attached_client_despite_log_errors() {
    let fixture = Fixture::start(true);
    std::fs::create_dir(fixture.dir.join("output.log")).unwrap();
    let mut client = fixture.client(Message::Start(SIZE)).await;
    let input = [Message::Stdin(vec![0, 255]), Message::Resize(SIZE), Message::StdinClosed];
    client.send(input.clone()).await;
    let mut guest = fixture.accept(Message::Start(SIZE)).await;
    guest.expect(input).await;
    let output = || [Message::Started].into_iter().chain(bulk_output()).chain([Message::Exit(0)]);
    tokio::join!(guest.send(output()), client.expect(output()));
    fixture.monitor.await.unwrap().unwrap();
}

#[tokio::test]
async fn container_outlives_its_client() {
    let fixture = Fixture::start(true);
    let client = fixture.client(Message::Start(SIZE)).await;
    let mut guest = fixture.accept(Message::Start(SIZE)).await;
    drop(client);
    guest.expect([Message::StdinClosed]).await;
    guest.send(bulk_output().chain([Message::Exit(0)])).await;
    fixture.monitor.await.unwrap().unwrap();
}

#[tokio::test]
async fn late_client_joins_streams() {
    let fixture = Fixture::start(true);
    let mut first = fixture.client(Message::Attach).await;
    let mut guest = fixture.accept(Message::Start(WindowSize::default())).await;
    guest.send([Message::Stdout(b"early".into())]).await;
    first.expect([Message::Stdout(b"early".into())]).await;
    drop(first);

    let mut second = fixture.client(Message::Attach).await;
    second.send([Message::Stdin(b"input".into())]).await;
    guest.expect([Message::Stdin(b"input".into())]).await;

    second.send([Message::Resize(SIZE)]).await;
    guest.expect([Message::Resize(SIZE)]).await;

    guest.send([Message::Stderr(b"late".into()), Message::Exit(0)]).await;
    second.expect([Message::Stderr(b"late".into()), Message::Exit(0)]).await;
}

#[tokio::test]
async fn proxies_exec_and_signal_sessions() {
    let fixture = Fixture::start(false);
    let exec = Message::Exec(SIZE, b"{}".into());
    let mut client = fixture.client(exec.clone()).await;
    let mut main = fixture.accept(Message::Start(WindowSize::default())).await;
    main.send([Message::Started]).await;

    let mut guest = fixture.accept(exec).await;
    client.send([Message::Signal(2)]).await;
    guest.expect([Message::Signal(2)]).await;
    guest.send([Message::Stdout(b"exec".into()), Message::Error("\x1b[2J".into()), Message::Exit(9)]).await;
    client.expect([Message::Stdout(b"exec".into()), Message::Error("\\u{1b}[2J".into()), Message::Exit(9)]).await;
    assert_eq!(LogReader::new(&fixture.dir).read().unwrap(), []);
    assert_eq!(ContainerStatus::read(&fixture.dir).unwrap().exit_code, None);

    drop(fixture.client(Message::Signal(15)).await);
    fixture.accept(Message::Signal(15)).await;
}

#[tokio::test]
async fn escapes_and_shortens_guest_errors() {
    let fixture = Fixture::start(false);
    let mut guest = fixture.accept(Message::Start(WindowSize::default())).await;
    guest.send([Message::Error(format!("\x1b]0;\u{202e}\n{}", "a".repeat(100_000))), Message::Exit(127)]).await;
    fixture.monitor.await.unwrap().unwrap();
    let error = ContainerStatus::read(&fixture.dir).unwrap().error.unwrap();
    assert!(error.starts_with("\\u{1b}]0;\\u{202e}\\naaa") && error.len() < 2000, "{error:?}");
}

#[tokio::test]
async fn fails_without_exit_message() {
    for last in [Message::Started, Message::Stdin(Vec::new())] {
        let fixture = Fixture::start(false);
        fixture.accept(Message::Start(WindowSize::default())).await.send([last]).await;
        assert!(matches!(fixture.monitor.await.unwrap(), Err(MonitorError::Console(_))));
        assert_eq!(ContainerStatus::read(&fixture.dir).unwrap().exit_code, None);
    }
}

#[tokio::test]
async fn does_not_follow_guest_socket_symlink() {
    let root = tempfile::tempdir().unwrap();
    let other = UnixListener::bind(root.path().join("other.sock")).unwrap();
    std::fs::create_dir(root.path().join("pod")).unwrap();
    symlink(root.path().join("other.sock"), root.path().join("pod/v.sock")).unwrap();

    let address = address(root.path());
    tokio::select! {
        result = address.open(CONSOLE_PORT, nova_proto::ids::BootToken(TOKEN), HelloKind::Console) => {
            assert!(result.is_err());
        }
        _ = other.accept() => panic!("connected through the symlink"),
    }
}
