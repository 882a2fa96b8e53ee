//! Tests that the emulated muxer both forwards and loses data like the real one.

use tokio::net::{UnixListener, UnixStream};

use super::*;

struct TestMux {
    dir: tempfile::TempDir,
    _task: tokio::task::JoinHandle<()>,
}

impl TestMux {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pod")).unwrap();
        std::fs::create_dir(dir.path().join("guest")).unwrap();

        let mux = Mux {
            socket: dir.path().join("pod/v.sock"),
            guest: dir.path().join("guest"),
            host_ports: vec![15001],
            max_connections: 1023,
        };
        let task = tokio::spawn(async move { mux.run().await.unwrap() });
        while UnixStream::connect(dir.path().join("pod/v.sock")).await.is_err() {
            tokio::task::yield_now().await;
        }

        Self { dir, _task: task }
    }

    fn guest_listener(&self, port: u32) -> UnixListener {
        UnixListener::bind(self.dir.path().join(format!("guest/guest_{port}"))).unwrap()
    }

    async fn dial(&self, line: &str) -> UnixStream {
        let mut stream = UnixStream::connect(self.dir.path().join("pod/v.sock")).await.unwrap();
        stream.write_all(line.as_bytes()).await.unwrap();
        stream
    }
}

async fn read_to_eof(stream: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = stream.read_to_end(&mut bytes);
    // A reset after the last byte counts as EOF.
    let _ = tokio::time::timeout(Duration::from_secs(10), read).await.unwrap();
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
    let (mut guest, _) = listener.accept().await.unwrap();
    let mut ping = [0; 4];
    guest.read_exact(&mut ping).await.unwrap();
    guest.write_all(b"pong").await.unwrap();
    let mut response = [0; 13];
    host.read_exact(&mut response).await.unwrap();
    assert_eq!((&ping, &response), (b"ping", b"OK 15080\npong"));
}

#[tokio::test]
async fn loses_half_close_from_host() {
    let setup = TestMux::new().await;
    let listener = setup.guest_listener(15080);
    let mut host = setup.dial("CONNECT 15080\nrequest").await;
    let (mut guest, _) = listener.accept().await.unwrap();
    let mut ok = [0; 9];
    host.read_exact(&mut ok).await.unwrap();
    host.shutdown().await.unwrap();
    assert_eq!(read_to_eof(&mut guest).await, b"request", "data sent before EOF is delivered");

    let _ = guest.write_all(b"response").await;
    assert_eq!(read_to_eof(&mut host).await, b"", "the response is lost");
}

#[tokio::test]
async fn loses_half_close_from_guest() {
    let setup = TestMux::new().await;
    let listener = UnixListener::bind(setup.dir.path().join("pod/v.sock_15001")).unwrap();
    let mut guest = UnixStream::connect(setup.dir.path().join("guest/host_15001")).await.unwrap();
    guest.write_all(b"request").await.unwrap();
    guest.shutdown().await.unwrap();
    let (mut host, _) = listener.accept().await.unwrap();
    assert_eq!(read_to_eof(&mut host).await, b"request");

    let _ = host.write_all(b"response").await;
    assert_eq!(read_to_eof(&mut guest).await, b"");
}

#[tokio::test]
async fn closes_guest_stream_without_supervisor() {
    let setup = TestMux::new().await;
    let mut guest = UnixStream::connect(setup.dir.path().join("guest/host_15001")).await.unwrap();
    assert_eq!(read_to_eof(&mut guest).await, b"");
}
