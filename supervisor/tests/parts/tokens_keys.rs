//! Keys of issuers behind a URL: whom the supervisor asks, how often, and what it does while nobody answers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use jsonwebtoken::Algorithm;
use nova_daemon::part::Component;
use nova_supervisor::config::{ServiceUrl, KeySource, ServiceTransport, TokenConfig};
use nova_supervisor::jwt::{TokenError, TokenIssuers, RefreshTiming};
use nova_supervisor::net::ssrf_guard::AddressGuard;
use nova_testkit::tokens::{ISSUER, IssuerKey, now, service_a, sign};
use serde_json::json;

/// Longer than anything here takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
const MIN_FETCH_INTERVAL: Duration = Duration::from_millis(200);

type Handler = Box<dyn FnMut(TcpStream) + Send>;

/// A server of keys that answers as the test wants, and notes when it was asked.
struct JwksServer {
    port: u16,
    request_times: Arc<Mutex<Vec<Instant>>>,
    handler: Arc<Mutex<Handler>>,
}

impl JwksServer {
    fn start(handler: impl FnMut(TcpStream) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback");
        let port = listener.local_addr().expect("bound").port();
        let request_times = Arc::<Mutex<Vec<Instant>>>::default();
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(Box::new(handler)));
        let (log, current_handler) = (Arc::clone(&request_times), Arc::clone(&handler));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                log.lock().expect("no panic").push(Instant::now());
                (current_handler.lock().expect("no panic"))(stream);
            }
        });
        Self { port, request_times, handler }
    }

    fn set_handler(&self, handler: impl FnMut(TcpStream) + Send + 'static) {
        *self.handler.lock().expect("no panic") = Box::new(handler);
    }

    fn request_count(&self) -> usize {
        self.request_times.lock().expect("no panic").len()
    }
}

fn respond(mut stream: TcpStream, status: &str, fields: &str, body: &str) {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") && matches!(stream.read(&mut byte), Ok(1)) {
        head.push(byte[0]);
    }
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n{fields}\r\n{body}", body.len());
    let _ = stream.write_all(response.as_bytes());
}

/// A server's answer: these keys.
fn serve_keys(keys: &[&IssuerKey]) -> impl FnMut(TcpStream) + Send + 'static {
    let body = json!({"keys": keys.iter().map(|key| key.jwk()).collect::<Vec<_>>()}).to_string();
    move |stream| respond(stream, "200 OK", "", &body)
}

/// The issuer whose keys are at `host`:`port`, followed.
struct Fixture {
    issuers: Arc<TokenIssuers>,
    _runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn over_tls(port: u16, ca: &std::path::Path) -> Self {
        let transport = ServiceTransport::Tls { host: "127.0.0.1".to_owned(), port };
        let url = ServiceUrl { transport, authority: format!("127.0.0.1:{port}"), path: "/keys".to_owned() };
        let keys = KeySource::Url { url, ca: Some(ca.to_owned()) };
        Self::from_source(keys, &loopback_guard(), Duration::from_millis(250), TIMEOUT)
    }

    fn start(host: &str, port: u16, guard: &AddressGuard) -> Self {
        Self::with_timing(host, port, guard, Duration::from_secs(300), Duration::from_secs(3600))
    }

    fn with_timing(host: &str, port: u16, guard: &AddressGuard, refresh: Duration, max_age: Duration) -> Self {
        let transport = ServiceTransport::Plain { host: host.to_owned(), port };
        let url = ServiceUrl { transport, authority: format!("{host}:{port}"), path: "/keys".to_owned() };
        Self::from_source(KeySource::Url { url, ca: None }, guard, refresh, max_age)
    }

    fn from_source(keys: KeySource, guard: &AddressGuard, refresh: Duration, max_age: Duration) -> Self {
        let config = TokenConfig {
            issuer: ISSUER.to_owned(),
            audiences: vec!["orders".to_owned()],
            keys,
            algorithms: vec![Algorithm::ES256],
            leeway: Duration::from_secs(5),
            refresh,
            max_age,
        };
        let issuers = Arc::new(TokenIssuers::open(&[config], guard).expect("nothing is read yet"));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        // A question that is given up while the server is held up arrives together with the next.
        let timing = RefreshTiming { min_interval: MIN_FETCH_INTERVAL, initial_backoff: Duration::from_millis(50), timeout: Duration::from_secs(5) };
        runtime.spawn(Arc::clone(&issuers).refresh_keys(timing));
        Self { issuers, _runtime: runtime }
    }

    fn verify(&self, key: &IssuerKey) -> Option<TokenError> {
        let claims = json!({"iss": ISSUER, "sub": "alice", "aud": "orders", "exp": now() + 600});
        self.issuers.verify(&sign(&key.header(), &claims, key), &service_a()).err()
    }

    fn warning(&self) -> String {
        self.issuers.iter().flat_map(|issuer| issuer.warnings(SystemTime::now())).collect()
    }
}

fn loopback_guard() -> AddressGuard {
    AddressGuard::new(vec!["127.0.0.0/8".parse().expect("a network")], Vec::new())
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn blocks_loopback_and_metadata_urls() {
    let key = IssuerKey::ec("k1");
    let server = JwksServer::start(serve_keys(&[&key]));
    for host in ["127.0.0.1", "169.254.169.254", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0", "localhost"] {
        let fixture = Fixture::start(host, server.port, &AddressGuard::default());
        wait_until(host, || fixture.warning().contains("may not be asked"));
        assert_eq!(fixture.verify(&key), Some(TokenError::KeysUnavailable), "{host}");
    }
    assert_eq!(server.request_count(), 0);
}

#[test]
fn does_not_follow_redirects() {
    let key = IssuerKey::ec("k1");
    let redirect_target = JwksServer::start(serve_keys(&[&key]));
    let location = format!("Location: http://127.0.0.1:{}/keys\r\n", redirect_target.port);
    let server = JwksServer::start(move |stream| respond(stream, "302 Found", &location, ""));
    let fixture = Fixture::start("127.0.0.1", server.port, &loopback_guard());
    wait_until("it is told", || fixture.warning().contains("redirects are not followed"));
    assert_eq!((fixture.verify(&key), redirect_target.request_count()), (Some(TokenError::KeysUnavailable), 0));
}

#[test]
fn rejects_oversized_slow_or_invalid_jwks() {
    let key = IssuerKey::ec("k1");
    let huge = format!("{{\"keys\":[],\"padding\":\"{}\"}}", "x".repeat(300 * 1024));
    let server = JwksServer::start(move |stream| respond(stream, "200 OK", "", &huge));
    let refresh = Duration::from_millis(300);
    let fixture = Fixture::with_timing("127.0.0.1", server.port, &loopback_guard(), refresh, TIMEOUT);
    wait_until("too long", || fixture.warning().contains("more than 262144 bytes"));
    server.set_handler(std::mem::forget);
    wait_until("too slow", || fixture.warning().contains("no whole answer in time"));
    server.set_handler(|stream| respond(stream, "200 OK", "", "<html>"));
    wait_until("no set", || fixture.warning().contains("no JSON Web Key Set"));
    assert_eq!(fixture.verify(&key), Some(TokenError::KeysUnavailable));
    server.set_handler(serve_keys(&[&key]));
    wait_until("good at last", || fixture.verify(&key).is_none());
    wait_until("nothing is warned of", || fixture.warning().is_empty());
}

#[test]
fn rate_limits_fetches_for_unknown_keys() {
    let (key, unknown) = (IssuerKey::ec("k1"), IssuerKey::ec("k2"));
    let server = JwksServer::start(serve_keys(&[&key]));
    let fixture = Fixture::start("127.0.0.1", server.port, &loopback_guard());
    wait_until("the keys are there", || fixture.verify(&key).is_none());
    let mut tokens = 0;
    wait_until("it was asked again and again", || {
        tokens += 1;
        assert_eq!(fixture.verify(&unknown), Some(TokenError::UnknownKey));
        server.request_count() >= 4
    });
    let request_times = server.request_times.lock().expect("no panic").clone();
    let gaps: Vec<_> = request_times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    // The clock of the test starts when the question arrives, the interval when its answer was read.
    assert!(gaps.iter().all(|gap| *gap >= MIN_FETCH_INTERVAL / 2), "{gaps:?} for {tokens} tokens");
    assert!(tokens > request_times.len(), "{tokens} tokens, {} questions", request_times.len());
}

#[test]
fn refetches_keys_on_unknown_kid() {
    let (old, new) = (IssuerKey::ec("k1"), IssuerKey::ec("k2"));
    let server = JwksServer::start(serve_keys(&[&old]));
    let fixture = Fixture::start("127.0.0.1", server.port, &loopback_guard());
    wait_until("the keys are there", || fixture.verify(&old).is_none());
    server.set_handler(serve_keys(&[&new]));
    wait_until("the new key is known", || fixture.verify(&new).is_none());
    assert_eq!(fixture.verify(&old), Some(TokenError::UnknownKey));
}

#[test]
fn uses_cached_keys_until_max_age() {
    let key = IssuerKey::ec("k1");
    let server = JwksServer::start(serve_keys(&[&key]));
    let (refresh, max_age) = (Duration::from_millis(250), Duration::from_secs(10));
    let fixture = Fixture::with_timing("127.0.0.1", server.port, &loopback_guard(), refresh, max_age);
    wait_until("the keys are there", || fixture.verify(&key).is_none());
    server.set_handler(|stream| respond(stream, "500 Internal Server Error", "", "sorry"));
    wait_until("the failure is told", || fixture.warning().contains("the old ones are still used"));
    assert_eq!(fixture.verify(&key), None);
    wait_until("they are too old", || fixture.verify(&key) == Some(TokenError::KeysUnavailable));
    assert!(fixture.warning().contains("too old, and its tokens are refused"), "{}", fixture.warning());
    server.set_handler(serve_keys(&[&key]));
    wait_until("it answers again", || fixture.verify(&key).is_none());
}

#[test]
fn verifies_jwks_server_certificate() {
    let key = IssuerKey::ec("k1");
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    let ca = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().expect("a key")).expect("a CA");
    let leaf_key = rcgen::KeyPair::generate().expect("a key");
    let mut leaf = rcgen::CertificateParams::default();
    leaf.subject_alt_names = vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())];
    let leaf = leaf.signed_by(&leaf_key, &ca).expect("signed");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key_der = rustls::pki_types::PrivatePkcs8KeyDer::from(leaf_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![leaf.into()], key_der.into())
        .expect("a pair");
    let (config, body) = (Arc::new(config), json!({"keys": [key.jwk()]}).to_string());
    let server = JwksServer::start(move |stream| {
        let connection = rustls::ServerConnection::new(Arc::clone(&config)).expect("a configuration");
        let mut tls = rustls::StreamOwned::new(connection, stream);
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") && matches!(tls.read(&mut byte), Ok(1)) {
            head.push(byte[0]);
        }
        let _ = write!(tls, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    });
    let dir = tempfile::tempdir().expect("a folder");
    let (correct_ca, wrong_ca) = (dir.path().join("ca.pem"), dir.path().join("other.pem"));
    std::fs::write(&correct_ca, ca.pem()).expect("written");
    let other = nova_supervisor::identity::DevCa::generate().expect("a CA");
    std::fs::write(&wrong_ca, other.certificate_pem()).expect("written");
    let untrusting = Fixture::over_tls(server.port, &wrong_ca);
    wait_until("the stranger is refused", || untrusting.warning().contains("invalid peer certificate"));
    assert_eq!(untrusting.verify(&key), Some(TokenError::KeysUnavailable));
    let fixture = Fixture::over_tls(server.port, &correct_ca);
    wait_until("the keys are there", || fixture.verify(&key).is_none());
}
