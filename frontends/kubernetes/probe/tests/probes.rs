//! Runs `nova-probe` against servers on loopback.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::process::{Command, Output};
use std::sync::{Arc, mpsc};

use rustls::pki_types::PrivateKeyDer;
use tokio_stream::wrappers::TcpListenerStream;

/// Runs a probe from a pod with the address 127.0.0.2, and returns its error message.
fn probe(port: u16, arguments: &str) -> Option<String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-probe"));
    command.env("NOVA_WORKLOAD_IP", "127.0.0.2").args(arguments.split(' ')).arg(format!("--port={port}"));
    let output = command.output().unwrap();
    (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
}

fn listen(ip: &str) -> (TcpListener, u16) {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Responds with the status in the first three characters of the path, and the rest as `Location`.
fn respond(mut stream: impl Read + Write) -> String {
    let lines = BufReader::new(&mut stream).lines().map(Result::unwrap);
    let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
    let (status, location) = head.split(' ').nth(1).unwrap()[1..].split_at(3);
    write!(stream, "HTTP/1.1 {status} X\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n").unwrap();
    head
}

#[test]
fn http_follows_the_kubelet() {
    let (listener, port) = listen("127.0.0.2");
    let (heads, received) = mpsc::channel();
    std::thread::spawn(move || listener.incoming().try_for_each(|stream| heads.send(respond(stream.unwrap()))));
    assert_eq!(probe(port, "http --path=204 --header=Host:shop --header=Accept:"), None);

    let head = received.recv().unwrap();
    assert!(
        head.contains("Host: shop") && head.contains("User-Agent: kube-probe/") && !head.contains("Accept"),
        "{head}"
    );
    assert_eq!(probe(port, "http --path=/302https://login.example/500"), None);
    assert!(probe(port, "http --path=/302/500").unwrap().contains("status 500"));
    assert!(probe(port, &format!("http --path={}/200", "/302".repeat(10))).unwrap().contains("10 redirects"));
    assert_eq!(probe(port, "http --path=/500 --any-status"), None);
}

#[test]
fn probes_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.sock");
    let arguments = format!("http --path=/200 --host=web --socket={}", path.display());
    assert!(probe(80, &arguments).unwrap().contains("app.sock"));

    let listener = UnixListener::bind(path).unwrap();
    let server = std::thread::spawn(move || respond(listener.accept().unwrap().0));
    assert_eq!(probe(80, &arguments), None);
    assert!(server.join().unwrap().contains("Host: web:80"));
}

#[test]
fn https_accepts_any_certificate() {
    let pair = rcgen::generate_simple_self_signed(["other.example".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(pair.signing_key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![pair.cert.der().clone()], key).unwrap();
    let (listener, port) = listen("127.0.0.2");

    std::thread::spawn(move || {
        let connection = rustls::ServerConnection::new(Arc::new(config)).unwrap();
        respond(rustls::StreamOwned::new(connection, listener.accept().unwrap().0))
    });
    assert_eq!(probe(port, "http --tls --path=/200"), None);
}

#[test]
fn falls_back_to_localhost_and_times_out() {
    let (_listener, port) = listen("127.0.0.1");
    assert_eq!(probe(port, "tcp"), None);
    assert!(probe(port, "tcp --host=127.0.0.3").unwrap().contains("failed to connect to 127.0.0.3"));
    assert!(probe(port, "tcp --host=db.invalid").unwrap().contains("pass --resolve"));
    assert!(probe(port, "http --timeout=1").unwrap().contains("timed out"));
}

#[tokio::test]
async fn grpc_requires_serving() {
    let (reporter, service) = tonic_health::server::health_reporter();
    reporter.set_service_status("down", tonic_health::ServingStatus::NotServing).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, TcpListenerStream::new(listener)));
    let run = move || ["grpc", "grpc --service=down", "grpc --service=other"].map(|arguments| probe(port, arguments));
    let [server, down, unknown] = tokio::task::spawn_blocking(run).await.unwrap();
    assert_eq!(server, None);
    assert!(down.unwrap().contains("NOT_SERVING"));
    assert!(unknown.unwrap().contains("gRPC status 5"));
}

fn self_test(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_nova-probe")).arg("self-test").args(args).output().unwrap()
}

#[test]
fn trust_check_needs_public_roots() {
    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
    let dir = tempfile::tempdir().unwrap();
    let args = ["trust", dir.path().to_str().unwrap()];
    fs::write(dir.path().join("ca.pem"), CERTIFICATE).unwrap();

    fs::write(dir.path().join("bundle.pem"), format!("{CERTIFICATE}\n")).unwrap();
    let output = self_test(&args);
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("no public CA"), "{output:?}");

    fs::write(dir.path().join("bundle.pem"), CERTIFICATE.repeat(2)).unwrap();
    assert!(self_test(&args).status.success());
}
