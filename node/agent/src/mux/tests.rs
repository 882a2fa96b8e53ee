//! Tests of the emulated muxer: what it loses is as important as what it carries.

use tokio::net::{UnixListener, UnixStream};

use super::*;

struct TestMux {
    dir: tempfile::TempDir,
    _task: tokio::task::JoinHandle<()>,
}

impl TestMux {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(dir.path().join("pod")).expect("pod folder");
        std::fs::create_dir(dir.path().join("guest")).expect("guest folder");
        let mux = Mux {
            socket: dir.path().join("pod/v.sock"),
            guest: dir.path().join("guest"),
            host_ports: vec![15001],
        };
        let task = tokio::spawn(async move { mux.run().await.expect("serves") });
        while UnixStream::connect(dir.path().join("pod/v.sock")).await.is_err() {
            tokio::task::yield_now().await;
        }
        Self { dir, _task: task }
    }

    fn guest_listener(&self, port: u32) -> UnixListener {
        UnixListener::bind(self.dir.path().join(format!("guest/guest_{port}"))).expect("listens")
    }

    async fn dial(&self, line: &str) -> UnixStream {
        let mut stream = UnixStream::connect(self.dir.path().join("pod/v.sock")).await.expect("connects");
        stream.write_all(line.as_bytes()).await.expect("writes");
        stream
    }
}

async fn read_to_eof(stream: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = stream.read_to_end(&mut bytes);
    // A reset after the last byte is an end too.
    let _ = tokio::time::timeout(Duration::from_secs(10), read).await.expect("ends in time");
    bytes
}

#[tokio::test]
async fn closes_silently_on_bad_connect() {
    let setup = TestMux::new().await;
    for line in
        ["GET / HTTP/1.1\r\n\r\n", "CONNECT 15080\n", "CONNECT ../x\n", "CONNECT 11111111111111111111111111111111\n"]
    {
        assert_eq!(read_to_eof(&mut setup.dial(line).await).await, b"", "{line:?}");
    }
}

#[tokio::test]
async fn forwards_data_pipelined_after_handshake() {
    let setup = TestMux::new().await;
    let listener = setup.guest_listener(15080);
    let mut host = setup.dial("CONNECT 15080\nping").await;
    let (mut guest, _) = listener.accept().await.expect("a connection");
    let mut ping = [0; 4];
    guest.read_exact(&mut ping).await.expect("reads");
    guest.write_all(b"pong").await.expect("writes");
    let mut response = [0; 13];
    host.read_exact(&mut response).await.expect("reads");
    assert_eq!((&ping, &response), (b"ping", b"OK 15080\npong"));
}

#[tokio::test]
async fn loses_half_close_from_host() {
    let setup = TestMux::new().await;
    let listener = setup.guest_listener(15080);
    let mut host = setup.dial("CONNECT 15080\nquestion").await;
    let (mut guest, _) = listener.accept().await.expect("a connection");
    let mut ok = [0; 9];
    host.read_exact(&mut ok).await.expect("the handshake's answer");
    host.shutdown().await.expect("half-closes");
    assert_eq!(read_to_eof(&mut guest).await, b"question", "what was sent before is delivered");
    let _ = guest.write_all(b"answer").await;
    assert_eq!(read_to_eof(&mut host).await, b"", "the answer is lost");
}

#[tokio::test]
async fn loses_half_close_from_guest() {
    let setup = TestMux::new().await;
    let listener = UnixListener::bind(setup.dir.path().join("pod/v.sock_15001")).expect("listens");
    let mut guest = UnixStream::connect(setup.dir.path().join("guest/host_15001")).await.expect("connects");
    guest.write_all(b"question").await.expect("writes");
    guest.shutdown().await.expect("half-closes");
    let (mut host, _) = listener.accept().await.expect("a connection");
    assert_eq!(read_to_eof(&mut host).await, b"question");
    let _ = host.write_all(b"answer").await;
    assert_eq!(read_to_eof(&mut guest).await, b"");
}

#[tokio::test]
async fn closes_guest_stream_without_supervisor() {
    let setup = TestMux::new().await;
    let mut guest = UnixStream::connect(setup.dir.path().join("guest/host_15001")).await.expect("connects");
    assert_eq!(read_to_eof(&mut guest).await, b"");
}
