//! Health checks, answered by a real server of gRPC in a guest, and by apps of all manners.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_model::{Backend, HealthCheck, Mode, Port, PortTarget, PortTls, Protocol};
use nova_proto::ids::PortName;
use nova_supervisor::dial;
use nova_supervisor::endpoint::EndpointSpec;
use nova_supervisor::net::guest::LinkPorts;
use nova_supervisor::reason::Reason;
use nova_testkit::endpoint::spec;
use nova_testkit::h2::{END_HEADERS, Event, H2, HEADERS};
use nova_testkit::{Guest, Link};
use tokio_stream::wrappers::TcpListenerStream;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// A guest with one port, whose app is what a test makes of it.
struct Stand {
    guest: Guest,
    links: LinkPorts,
    spec: EndpointSpec,
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

impl Stand {
    fn new(half_close: bool) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let port = Port {
            name: PortName::new("rpc").expect("a name"),
            port: 50051,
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
        let guest = Guest::start(&dir.path().join(spec.pod_uid.as_str()), !half_close);
        let links = LinkPorts { root: dir.path().to_owned(), guest_port: 15_000, sockets: Arc::default() };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Self { guest, links, spec, runtime: runtime.expect("a runtime"), dir }
    }

    /// The same port, asked for `/ready`.
    fn asked_by_http(half_close: bool) -> Self {
        let mut stand = Self::new(half_close);
        stand.spec.workload.ports[0].health = HealthCheck::Http("/ready".to_owned());
        stand
    }

    /// Takes the muxer's place.
    fn muxer(&self) -> UnixListener {
        let path = self.dir.path().join(self.spec.pod_uid.as_str()).join("v.sock");
        std::fs::remove_file(&path).expect("the muxer's");
        UnixListener::bind(path).expect("bound")
    }

    fn check(&self) -> Result<(), Reason> {
        self.check_within(nova_testkit::PATIENCE)
    }

    fn check_within(&self, timeout: Duration) -> Result<(), Reason> {
        let check = dial::health(&self.links, &self.spec, &self.spec.workload.ports[0], timeout);
        self.runtime.block_on(check).map_err(|unwell| unwell.reason)
    }

    /// A server of gRPC in the guest, with the health service that tonic brings along.
    fn real_server(&self) -> HealthReporter {
        self.real_server_behind(|_| true)
    }

    /// The same, for connections that `admit` lets through.
    fn real_server_behind(&self, admit: fn(&mut Link) -> bool) -> HealthReporter {
        let (reporter, service) = tonic_health::server::health_reporter();
        let listener = self.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("loopback");
        let to = listener.local_addr().expect("bound");
        let incoming = TcpListenerStream::new(listener);
        self.runtime.spawn(async move {
            let _ended = tonic::transport::Server::builder().serve_with_incoming(service, incoming).await;
        });
        self.guest.serve(move |mut link, _| {
            if admit(&mut link) {
                relay(link, to);
            }
        });
        reporter
    }

    fn say(&self, reporter: &HealthReporter, service: &str, status: ServingStatus) {
        self.runtime.block_on(reporter.set_service_status(service, status));
    }

    /// An app that answers each call with this head, this body and these trailers.
    fn app(
        &self,
        head: &'static [(&'static str, &'static str)],
        body: Vec<u8>,
        trailers: &'static [(&'static str, &'static str)],
    ) {
        let body = Arc::new(body);
        self.guest.serve(move |link, _| {
            let Ok(mut h2) = H2::server(link) else { return };
            while let Ok(event) = h2.event() {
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

/// What the relay in a guest does: bytes both ways, each with its own end.
fn relay(link: Link, to: SocketAddr) {
    let mut app = TcpStream::connect(to).expect("the server listens");
    let (mut from_app, mut from_link, mut to_link) = (app.try_clone().expect("a descriptor"), link.another(), link);
    let back = std::thread::spawn(move || {
        let _ = std::io::copy(&mut from_app, &mut to_link);
        to_link.finish();
    });
    let _ = std::io::copy(&mut from_link, &mut app);
    let _ = app.shutdown(std::net::Shutdown::Write);
    let _ = back.join();
}

const OK: &[(&str, &str)] = &[(":status", "200"), ("content-type", "application/grpc")];
const FINE: &[(&str, &str)] = &[("grpc-status", "0")];

/// A message as gRPC frames it.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("short").to_be_bytes();
    [&[0], &length[..], message].concat()
}

#[test]
fn a_real_server_is_healthy_while_it_says_serving_and_only_then() {
    for half_close in [true, false] {
        let stand = Stand::new(half_close);
        let mut reporter = stand.real_server();
        assert_eq!(stand.check(), Ok(()));
        // What one of its services says is not what the server says.
        stand.say(&reporter, "orders.v1.Orders", ServingStatus::NotServing);
        assert_eq!(stand.check(), Ok(()));
        stand.say(&reporter, "", ServingStatus::NotServing);
        assert_eq!(stand.check(), Err(Reason::GuestRefused));
        stand.say(&reporter, "", ServingStatus::Unknown);
        assert_eq!(stand.check(), Err(Reason::GuestRefused));
        stand.say(&reporter, "", ServingStatus::Serving);
        assert_eq!(stand.check(), Ok(()));
        // UNIMPLEMENTED or NOT_FOUND: nobody says that it is well.
        stand.runtime.block_on(reporter.clear_service_status(""));
        assert_eq!(stand.check(), Err(Reason::GuestRefused));
    }
}

#[test]
fn what_is_no_answer_of_the_health_service_is_no_health() {
    let stand = Stand::new(true);
    let serving = || framed(&[8, 1]);
    stand.app(OK, serving(), FINE);
    assert_eq!(stand.check(), Ok(()), "the app of this test can answer rightly");
    let mut compressed = serving();
    compressed[0] = 1;
    let wrong: [(&'static [_], Vec<u8>, &'static [_]); 11] = [
        (&[(":status", "200"), ("content-type", "text/html")], serving(), FINE),
        (&[(":status", "503"), ("content-type", "application/grpc")], serving(), FINE),
        (&[(":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "12")], Vec::new(), &[]),
        (OK, serving(), &[("grpc-status", "14")]),
        (OK, serving(), &[("grpc-message", "no status")]),
        (OK, serving(), &[]),
        (OK, Vec::new(), FINE),
        (OK, framed(&[8, 2]), FINE),
        (OK, [serving(), serving()].concat(), FINE),
        (OK, compressed, FINE),
        (OK, framed(&[b'x'; 8000]), FINE),
    ];
    for (head, body, trailers) in wrong {
        let shown = format!("{head:?} {:?} {trailers:?}", &body[..body.len().min(16)]);
        stand.app(head, body, trailers);
        assert_eq!(stand.check(), Err(Reason::GuestRefused), "{shown}");
    }
    // Apps that speak something else, say nothing true, or are not there.
    stand.guest.serve(nova_testkit::polite);
    assert_eq!(stand.check(), Err(Reason::GuestRefused));
    stand.guest.serve(|mut link, _| link.send([0xff; 4096]));
    assert_eq!(stand.check(), Err(Reason::GuestRefused));
    stand.guest.serve(|link, _| drop(link));
    assert_eq!(stand.check(), Err(Reason::GuestRefused));
}

#[test]
fn an_app_that_takes_its_time_is_not_waited_for() {
    let stand = Stand::new(true);
    let deadline = Duration::from_millis(300);
    let is_late = || {
        let began = Instant::now();
        let outcome = stand.check_within(deadline);
        assert!(began.elapsed() < nova_testkit::PATIENCE, "{:?}", began.elapsed());
        outcome == Err(Reason::UpstreamTimeout)
    };
    // Silent from the first byte, after its settings, and in the middle of an answer that never ends.
    stand.guest.serve(|mut link, _| drop(link.rest()));
    assert!(is_late());
    stand.guest.serve(|link, _| {
        let Ok(mut h2) = H2::server(link) else { return };
        while h2.event().is_ok() {}
    });
    assert!(is_late());
    stand.guest.serve(|link, _| {
        let Ok(mut h2) = H2::server(link) else { return };
        while let Ok(event) = h2.event() {
            if let Event::Data { stream, end: true, .. } = event {
                h2.send(HEADERS, END_HEADERS, stream, &nova_testkit::hpack_of(OK));
            }
        }
    });
    assert!(is_late());
    // Frames without end are no answer either.
    stand.guest.serve(|link, _| {
        let Ok(mut h2) = H2::server(link) else { return };
        while h2.try_bytes(&nova_testkit::h2::frame(nova_testkit::h2::PING, 0, 0, &[7; 8])).is_ok() {}
    });
    assert_ne!(stand.check_within(deadline), Ok(()));
}

/// Answers a request with these bytes, and then does what `then` says.
fn answers(stand: &Stand, answer: impl Into<Vec<u8>>, then: fn(Link)) {
    let answer = answer.into();
    stand.guest.serve(move |mut link, app| {
        let Ok(request) = nova_testkit::read_request(&mut link) else { return };
        app.saw(&request);
        // Whoever has seen enough may be gone.
        let _ = link.write_all(&answer);
        then(link);
    });
}

/// Holds the connection for as long as the other side does.
fn keeps_it(mut link: Link) {
    link.wait_closed();
}

#[test]
fn an_app_is_well_by_its_status_line_whatever_it_does_behind_it() {
    let interim = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n";
    for half_close in [true, false] {
        let stand = Stand::asked_by_http(half_close);
        for (answer, then, well) in [
            (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_vec(), keeps_it as fn(Link), true),
            (b"HTTP/1.1 204 No Content\r\n\r\n".to_vec(), keeps_it, true),
            (b"HTTP/1.1 200 \r\n".to_vec(), keeps_it, true),
            (b"HTTP/1.1 200\r\n\r\n".to_vec(), keeps_it, true),
            (
                b"HTTP/1.1 200 Tout va bien, merci, et ceci est une tr\xe8s longue raison pour une r\xe9ponse\r\n\r\n"
                    .to_vec(),
                keeps_it,
                true,
            ),
            (b"HTTP/1.0 200 OK\r\n\r\nok".to_vec(), drop, true),
            (b"HTTP/1.0 200 OK\r\n".to_vec(), drop, true),
            (
                [b"HTTP/1.1 200 OK\r\nContent-Length: 8000000\r\n\r\n".to_vec(), vec![b'x'; 8_000_000]].concat(),
                keeps_it,
                true,
            ),
            (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec(), keeps_it, true),
            (format!("{interim}HTTP/1.1 200 OK\r\n\r\n").into_bytes(), keeps_it, true),
            (format!("{interim}HTTP/1.1 503 Busy\r\n\r\n").into_bytes(), keeps_it, false),
            (b"HTTP/1.1 302 Found\r\nLocation: /\r\n\r\n".to_vec(), keeps_it, false),
            (b"HTTP/1.1 500 OK\r\n\r\n".to_vec(), keeps_it, false),
            (b"220 mail.test ESMTP\r\n".to_vec(), keeps_it, false),
            (Vec::new(), drop, false),
        ] {
            let shown = String::from_utf8_lossy(&answer[..answer.len().min(90)]).into_owned();
            answers(&stand, answer, then);
            let wanted = if well { Ok(()) } else { Err(Reason::GuestRefused) };
            assert_eq!(stand.check(), wanted, "half_close {half_close}: {shown:?}");
        }
    }
}

#[test]
fn a_status_that_comes_in_pieces_is_waited_for() {
    let stand = Stand::asked_by_http(true);
    stand.guest.serve(|mut link, _| {
        let Ok(_) = nova_testkit::read_request(&mut link) else { return };
        for byte in b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n" {
            if link.write_all(&[*byte]).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        keeps_it(link);
    });
    assert_eq!(stand.check(), Ok(()));
}

/// Takes the PROXY header of a connection away; `false`: it has none.
fn takes_local_header(link: &mut Link) -> bool {
    let mut header = [0; 16];
    link.read_exact(&mut header).is_ok() && header == *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"
}

#[test]
fn every_check_of_an_app_that_expects_a_proxy_header_begins_with_one() {
    for half_close in [true, false] {
        let mut stand = Stand::asked_by_http(half_close);
        stand.spec.workload.ports[0].proxy_v2 = true;
        stand.guest.serve(|mut link, app| {
            if takes_local_header(&mut link) {
                nova_testkit::polite(link, app);
            }
        });
        assert_eq!(stand.check(), Ok(()), "HTTP");
        stand.spec.workload.ports[0].health = HealthCheck::Grpc;
        let reporter = stand.real_server_behind(takes_local_header);
        assert_eq!(stand.check(), Ok(()), "gRPC");
        drop(reporter);
        // An app that is asked by connecting sees one as well.
        stand.spec.workload.ports[0].health = HealthCheck::Connect;
        let (seen, sees) = std::sync::mpsc::channel();
        let seen = std::sync::Mutex::new(seen);
        stand.guest.serve(move |mut link, _| {
            let _ = seen.lock().expect("no panic").send(takes_local_header(&mut link));
        });
        assert_eq!(stand.check(), Ok(()), "connecting");
        assert_eq!(sees.recv_timeout(nova_testkit::PATIENCE), Ok(true), "half_close {half_close}");
    }
}

/// What is asked of the muxer, up to its line feed; nothing if the caller has gone before.
fn asked(stream: &mut UnixStream) -> String {
    stream.set_read_timeout(Some(nova_testkit::PATIENCE)).expect("set");
    let (mut line, mut byte) = (String::new(), [0]);
    while !line.ends_with('\n') && matches!(stream.read(&mut byte), Ok(1)) {
        line.push(char::from(byte[0]));
    }
    line
}

#[test]
fn a_guest_that_answers_late_finds_who_asked_still_there() {
    let stand = Stand::new(true);
    let muxer = stand.muxer();
    for round in 0..3 {
        let patience = Duration::from_millis(50);
        assert_ne!(stand.check_within(patience), Ok(()), "nobody has answered");
        // Whether it is there at all is asked in the same way.
        let looking = async { tokio::time::timeout(patience, stand.links.is_gone(&stand.spec)).await };
        assert!(!stand.runtime.block_on(looking).unwrap_or(false));
        let mut both: Vec<_> = (0..2).map(|_| muxer.accept().expect("a connection").0).collect();
        for stream in &mut both {
            assert_eq!(asked(stream), "CONNECT 15000\n", "round {round}");
            stream.write_all(b"OK 1073741824\n").expect("who asked is there");
            assert!(matches!(stream.read(&mut [0]), Ok(0)), "and leaves in good order");
        }
    }
}

#[test]
fn a_guest_that_never_answers_is_asked_so_often_and_not_more_until_it_does() {
    let stand = Stand::new(true);
    let muxer = stand.muxer();
    for _ in 0..40 {
        assert_ne!(stand.check_within(Duration::from_millis(5)), Ok(()));
    }
    muxer.set_nonblocking(true).expect("set");
    let mut held: Vec<_> = muxer.incoming().map_while(Result::ok).collect();
    assert_eq!(held.len(), 32);
    // One answer is enough.
    held[0].set_nonblocking(false).expect("set");
    assert_eq!(asked(&mut held[0]), "CONNECT 15000\n");
    held[0].write_all(b"OK 1\n").expect("who asked is there");
    assert!(matches!(held[0].read(&mut [0]), Ok(0)));
    let asked_again = || {
        let _ = stand.check_within(Duration::from_millis(5));
        muxer.accept().is_ok()
    };
    nova_testkit::until("it is asked again", asked_again);
}
