//! Health checks against a real gRPC server and a range of misbehaving apps.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_audit::Reason;
use nova_model::{Backend, HealthCheck, Mode, Port, PortTarget, PortTls, Protocol};
use nova_proto::ids::PortName;
use nova_supervisor::dial;
use nova_supervisor::endpoint::CheckTimes;
use nova_supervisor::endpoint::EndpointSpec;
use nova_supervisor::net::guest::AppConnector;
use nova_testkit::http::h2::{END_HEADERS, Event, H2Conn, HEADERS};
use nova_testkit::node::endpoint::spec;
use nova_testkit::{FakeGuest, GuestStream, TIMEOUT, hpack_encode, read_request, read_until, serve_ok, wait_until};
use tokio_stream::wrappers::TcpListenerStream;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// A guest with one port, whose app each test installs.
struct Fixture {
    guest: FakeGuest,
    connector: AppConnector,
    spec: EndpointSpec,
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new(half_close: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = Port {
            name: PortName::new("rpc").unwrap(),
            port: 50051,
            listen: None,
            target: PortTarget::Tcp(18051),
            mode: Mode::Mtls,
            protocol: Protocol::Grpc,
            tls: PortTls::default(),
            health: HealthCheck::Grpc,
            proxy_v2: false,
            trusted_proxies: Vec::new(),
        };

        let mut spec = spec("service-a", "dev.invalid");
        spec.guest.backend = Backend::Hybrid { file: "v.sock".to_owned(), vmm_uid: None, half_close };
        spec.workload.ports = vec![port];
        let guest = FakeGuest::start(&dir.path().join(spec.pod_uid.as_str()), !half_close);
        let connector = AppConnector { root: dir.path().to_owned(), guest_port: 15_000, sockets: Arc::default() };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Self { guest, connector, spec, runtime: runtime.unwrap(), dir }
    }

    /// Creates a fixture whose port has an HTTP health check on `/ready`.
    fn with_http_check(half_close: bool) -> Self {
        let mut fixture = Self::new(half_close);
        fixture.spec.workload.ports[0].health = HealthCheck::Http("/ready".to_owned());
        fixture
    }

    /// Replaces the vsock muxer's socket with a listener that the test controls.
    fn replace_muxer(&self) -> UnixListener {
        let path = self.dir.path().join(self.spec.pod_uid.as_str()).join("v.sock");
        std::fs::remove_file(&path).unwrap();
        UnixListener::bind(path).unwrap()
    }

    fn check(&self) -> Result<(), Reason> {
        self.check_within(TIMEOUT)
    }

    fn check_within(&self, timeout: Duration) -> Result<(), Reason> {
        let times = CheckTimes::default();
        let check = dial::check_health(&self.connector, &self.spec, &self.spec.workload.ports[0], &times);
        let result = self.runtime.block_on(async { tokio::time::timeout(timeout, check).await });
        result.map_err(|_| Reason::UpstreamTimeout)?.map_err(|failure| failure.reason)
    }

    /// Starts a gRPC server with the tonic health service as the guest's app.
    fn start_grpc_server(&self) -> HealthReporter {
        self.start_filtered_grpc_server(|_| true)
    }

    /// Like `start_grpc_server`, but forwards only the connections that `admit` accepts.
    fn start_filtered_grpc_server(&self, admit: fn(&mut GuestStream) -> bool) -> HealthReporter {
        let (reporter, service) = tonic_health::server::health_reporter();
        let listener = self.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = TcpListenerStream::new(listener);
        self.runtime.spawn(async move {
            let _result = tonic::transport::Server::builder().serve_with_incoming(service, incoming).await;
        });

        self.guest.serve(move |mut link, _| {
            if admit(&mut link) {
                relay(link, address);
            }
        });

        reporter
    }

    fn set_status(&self, reporter: &HealthReporter, service: &str, status: ServingStatus) {
        self.runtime.block_on(reporter.set_service_status(service, status));
    }

    /// Installs an app that responds to every call with `head`, `body` and `trailers`.
    fn serve_grpc_response(
        &self,
        head: &'static [(&'static str, &'static str)],
        body: Vec<u8>,
        trailers: &'static [(&'static str, &'static str)],
    ) {
        let body = Arc::new(body);
        self.guest.serve(move |link, _| {
            let Ok(mut h2) = H2Conn::server(link) else { return };
            while let Ok(event) = h2.next_event() {
                let (Event::Headers { stream, end: true, .. } | Event::Data { stream, end: true, .. }) = event else {
                    continue;
                };

                h2.headers(stream, head, body.is_empty() && trailers.is_empty());
                if !body.is_empty() {
                    h2.data(stream, &body, trailers.is_empty());
                }
                if !trailers.is_empty() {
                    h2.headers(stream, trailers, true);
                }
            }
        });
    }
}

/// Copies bytes in both directions with half-close, like the guest's relay.
fn relay(link: GuestStream, address: SocketAddr) {
    let mut app = TcpStream::connect(address).unwrap();
    let mut from_app = app.try_clone().unwrap();
    let mut from_link = link.duplicate();

    let mut to_link = link;
    let reverse_copy = std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_app, &mut to_link);
        to_link.finish();
    });

    let _ = std::io::copy(&mut from_link, &mut app);
    let _ = app.shutdown(std::net::Shutdown::Write);
    let _ = reverse_copy.join();
}

const OK_HEAD: &[(&str, &str)] = &[(":status", "200"), ("content-type", "application/grpc")];
const OK_TRAILERS: &[(&str, &str)] = &[("grpc-status", "0")];

/// Adds the gRPC length prefix to `message`.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0], &length[..], message].concat()
}

#[test]
fn grpc_check_requires_serving_status() {
    for half_close in [true, false] {
        let fixture = Fixture::new(half_close);
        let mut reporter = fixture.start_grpc_server();
        assert_eq!(fixture.check(), Ok(()));

        // Only the overall server status counts, not that of an individual service.
        fixture.set_status(&reporter, "orders.v1.Orders", ServingStatus::NotServing);
        assert_eq!(fixture.check(), Ok(()));

        fixture.set_status(&reporter, "", ServingStatus::NotServing);
        assert_eq!(fixture.check(), Err(Reason::GuestRefused));

        fixture.set_status(&reporter, "", ServingStatus::Unknown);
        assert_eq!(fixture.check(), Err(Reason::GuestRefused));

        fixture.set_status(&reporter, "", ServingStatus::Serving);
        assert_eq!(fixture.check(), Ok(()));

        // UNIMPLEMENTED or NOT_FOUND counts as unhealthy.
        fixture.runtime.block_on(reporter.clear_service_status(""));
        assert_eq!(fixture.check(), Err(Reason::GuestRefused));
    }
}

#[test]
fn grpc_check_rejects_invalid_responses() {
    let fixture = Fixture::new(true);
    let serving = || framed(&[8, 1]);
    fixture.serve_grpc_response(OK_HEAD, serving(), OK_TRAILERS);
    assert_eq!(fixture.check(), Ok(()), "a valid response should pass");

    let mut compressed = serving();
    compressed[0] = 1;

    let invalid_responses: [(&'static [_], Vec<u8>, &'static [_]); 11] = [
        (&[(":status", "200"), ("content-type", "text/html")], serving(), OK_TRAILERS),
        (&[(":status", "503"), ("content-type", "application/grpc")], serving(), OK_TRAILERS),
        (&[(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "12")], Vec::new(), &[]),
        (OK_HEAD, serving(), &[("grpc-status", "14")]),
        (OK_HEAD, serving(), &[("grpc-message", "no status")]),
        (OK_HEAD, serving(), &[]),
        (OK_HEAD, Vec::new(), OK_TRAILERS),
        (OK_HEAD, framed(&[8, 2]), OK_TRAILERS),
        (OK_HEAD, [serving(), serving()].concat(), OK_TRAILERS),
        (OK_HEAD, compressed, OK_TRAILERS),
        (OK_HEAD, framed(&[b'x'; 8000]), OK_TRAILERS),
    ];

    for (head, body, trailers) in invalid_responses {
        let context = format!("{head:?} {:?} {trailers:?}", &body[..body.len().min(16)]);
        fixture.serve_grpc_response(head, body, trailers);
        assert_eq!(fixture.check(), Err(Reason::GuestRefused), "{context}");
    }

    // Apps that speak another protocol, send garbage or close immediately.
    fixture.guest.serve(serve_ok);
    assert_eq!(fixture.check(), Err(Reason::GuestRefused));

    fixture.guest.serve(|mut link, _| link.send([0xff; 4096]));
    assert_eq!(fixture.check(), Err(Reason::GuestRefused));

    fixture.guest.serve(|link, _| drop(link));
    assert_eq!(fixture.check(), Err(Reason::GuestRefused));
}

#[test]
fn times_out_on_stalled_app() {
    let fixture = Fixture::new(true);
    let deadline = Duration::from_millis(300);
    let times_out = || {
        let start = Instant::now();
        let outcome = fixture.check_within(deadline);
        assert!(start.elapsed() < TIMEOUT, "{:?}", start.elapsed());
        outcome == Err(Reason::UpstreamTimeout)
    };

    // The app stalls before its first byte, after its SETTINGS frame, and in the middle of a response.
    fixture.guest.serve(|mut link, _| drop(link.read_remaining()));
    assert!(times_out());

    fixture.guest.serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while h2.next_event().is_ok() {}
    });
    assert!(times_out());

    fixture.guest.serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while let Ok(event) = h2.next_event() {
            if let Event::Data { stream, end: true, .. } = event {
                h2.send(HEADERS, END_HEADERS, stream, &hpack_encode(OK_HEAD));
            }
        }
    });
    assert!(times_out());

    // An endless stream of frames does not count as a response either.
    fixture.guest.serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(link) else { return };
        while h2
            .try_send_raw(&nova_testkit::http::h2::encode_frame(nova_testkit::http::h2::PING, 0, 0, &[7; 8]))
            .is_ok()
        {}
    });
    assert_ne!(fixture.check_within(deadline), Ok(()));
}

/// Installs an app that writes `response` after reading a request, then passes the connection to `then`.
fn serve_response(fixture: &Fixture, response: impl Into<Vec<u8>>, then: fn(GuestStream)) {
    let response = response.into();
    fixture.guest.serve(move |mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.record(&request);
        // The checker may close the connection once it has read the status line.
        let _ = link.write_all(&response);
        then(link);
    });
}

/// Keeps the connection open until the peer closes it.
fn hold_open(mut link: GuestStream) {
    link.wait_closed();
}

#[test]
fn connect_check_closes_without_reset() {
    let mut fixture = Fixture::new(false);
    fixture.spec.workload.ports[0].health = HealthCheck::Connect;
    let (ends, end) = std::sync::mpsc::channel();
    fixture.guest.serve(move |mut link, _| ends.send(link.read(&mut [0]).map_err(|error| error.kind())).unwrap());

    assert_eq!(fixture.check(), Ok(()));
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(Ok(0)));
}

#[test]
fn http_check_reads_only_status_line() {
    let interim = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n";
    let long_reason =
        b"HTTP/1.1 200 Tout va bien, merci, et ceci est une tr\xe8s longue raison pour une r\xe9ponse\r\n\r\n";
    let large = [b"HTTP/1.1 200 OK\r\nContent-Length: 8000000\r\n\r\n".to_vec(), vec![b'x'; 8_000_000]].concat();
    for half_close in [true, false] {
        let fixture = Fixture::with_http_check(half_close);
        for (response, then, is_healthy) in [
            (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_vec(), hold_open as fn(GuestStream), true),
            (b"HTTP/1.1 204 No Content\r\n\r\n".to_vec(), hold_open, true),
            (b"HTTP/1.1 200 \r\n".to_vec(), hold_open, true),
            (b"HTTP/1.1 200\r\n\r\n".to_vec(), hold_open, true),
            (long_reason.to_vec(), hold_open, true),
            (b"HTTP/1.0 200 OK\r\n\r\nok".to_vec(), drop, true),
            (b"HTTP/1.0 200 OK\r\n".to_vec(), drop, true),
            (large.clone(), hold_open, true),
            (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec(), hold_open, true),
            (format!("{interim}HTTP/1.1 200 OK\r\n\r\n").into_bytes(), hold_open, true),
            (format!("{interim}HTTP/1.1 503 Busy\r\n\r\n").into_bytes(), hold_open, false),
            (b"HTTP/1.1 302 Found\r\nLocation: /\r\n\r\n".to_vec(), hold_open, false),
            (b"HTTP/1.1 500 OK\r\n\r\n".to_vec(), hold_open, false),
            (b"220 mail.test ESMTP\r\n".to_vec(), hold_open, false),
            (Vec::new(), drop, false),
        ] {
            let context = String::from_utf8_lossy(&response[..response.len().min(90)]).into_owned();
            serve_response(&fixture, response, then);
            let expected = if is_healthy { Ok(()) } else { Err(Reason::GuestRefused) };
            assert_eq!(fixture.check(), expected, "half_close {half_close}: {context:?}");
        }
    }
}

#[test]
fn reads_fragmented_status_line() {
    let fixture = Fixture::with_http_check(true);
    fixture.guest.serve(|mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        for byte in b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n" {
            if link.write_all(&[*byte]).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }

        hold_open(link);
    });
    assert_eq!(fixture.check(), Ok(()));
}

/// Reads a PROXY v2 LOCAL header and returns whether it was present.
fn read_local_header(link: &mut GuestStream) -> bool {
    let mut header = [0; 16];
    link.read_exact(&mut header).is_ok() && header == *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"
}

#[test]
fn sends_proxy_header_with_every_check() {
    for half_close in [true, false] {
        let mut fixture = Fixture::with_http_check(half_close);
        fixture.spec.workload.ports[0].proxy_v2 = true;

        fixture.guest.serve(|mut link, app| {
            if read_local_header(&mut link) {
                serve_ok(link, app);
            }
        });
        assert_eq!(fixture.check(), Ok(()), "HTTP");

        fixture.spec.workload.ports[0].health = HealthCheck::Grpc;
        let reporter = fixture.start_filtered_grpc_server(read_local_header);
        assert_eq!(fixture.check(), Ok(()), "gRPC");

        drop(reporter);

        // A connect-only check sends the header too.
        fixture.spec.workload.ports[0].health = HealthCheck::Connect;
        let (result_tx, result_rx) = std::sync::mpsc::channel();
        fixture.guest.serve(move |mut link, _| {
            let _ = result_tx.send(read_local_header(&mut link));
        });
        assert_eq!(fixture.check(), Ok(()), "connect");
        assert_eq!(result_rx.recv_timeout(TIMEOUT), Ok(true), "half_close {half_close}");
    }
}

/// Reads the muxer handshake line, including its newline.
fn read_handshake(stream: &mut UnixStream) -> String {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    read_until(stream, "\n").unwrap()
}

#[test]
fn keeps_handshake_open_for_late_reply() {
    let fixture = Fixture::new(true);
    let muxer = fixture.replace_muxer();
    for round in 0..3 {
        let timeout = Duration::from_millis(50);
        assert_ne!(fixture.check_within(timeout), Ok(()), "the check should fail without a reply");

        // The check for a vanished guest uses the same handshake.
        let liveness_check = async { tokio::time::timeout(timeout, fixture.connector.is_gone(&fixture.spec)).await };
        assert!(!fixture.runtime.block_on(liveness_check).unwrap_or(false));

        let mut streams: Vec<_> = (0..2).map(|_| muxer.accept().unwrap().0).collect();
        for stream in &mut streams {
            assert_eq!(read_handshake(stream), "CONNECT 15000\n", "round {round}");
            stream.write_all(b"OK 1073741824\n").expect("the client should still be connected");
            assert!(matches!(stream.read(&mut [0]), Ok(0)), "the client should close cleanly");
        }
    }
}

#[test]
fn limits_pending_handshakes() {
    let fixture = Fixture::new(true);
    let muxer = fixture.replace_muxer();

    for _ in 0..40 {
        assert_ne!(fixture.check_within(Duration::from_millis(5)), Ok(()));
    }

    muxer.set_nonblocking(true).unwrap();
    let mut pending: Vec<_> = muxer.incoming().map_while(Result::ok).collect();
    assert_eq!(pending.len(), 32);

    // A single reply allows new attempts.
    pending[0].set_nonblocking(false).unwrap();
    assert_eq!(read_handshake(&mut pending[0]), "CONNECT 15000\n");

    pending[0].write_all(b"OK 1\n").unwrap();
    assert!(matches!(pending[0].read(&mut [0]), Ok(0)));

    let connects_again = || {
        let _ = fixture.check_within(Duration::from_millis(5));
        muxer.accept().is_ok()
    };
    wait_until("the checker connects again", connects_again);
}
