//! Tests fetching JWKS from a URL: the SSRF guard, rate limiting and behavior during an outage.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use jsonwebtoken::Algorithm;
use nova_daemon::component::Component;
use nova_identity::DevCa;
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor::jwt::{RefreshTiming, TokenError, TokenIssuers};
use nova_supervisor_config::{KeySource, ServiceTransport, ServiceUrl, TokenConfig};
use nova_testkit::pki::LeafCert;
use nova_testkit::tokens::{ISSUER, IssuerKey, now, service_a, sign};
use nova_testkit::{TIMEOUT, read_raw_head, wait_until};
use serde_json::json;

use crate::spawn_on_new_runtime;

const MIN_FETCH_INTERVAL: Duration = Duration::from_millis(200);

type Handler = Box<dyn FnMut(TcpStream) + Send>;

/// A JWKS server with a replaceable handler. Records the arrival time of each request.
struct JwksServer {
    port: u16,
    request_times: Arc<Mutex<Vec<Instant>>>,
    handler: Arc<Mutex<Handler>>,
}

impl JwksServer {
    fn start(handler: impl FnMut(TcpStream) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let request_times = Arc::<Mutex<Vec<Instant>>>::default();
        let handler: Arc<Mutex<Handler>> = Arc::new(Mutex::new(Box::new(handler)));

        let log = Arc::clone(&request_times);
        let current_handler = Arc::clone(&handler);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                log.lock().unwrap().push(Instant::now());
                (current_handler.lock().unwrap())(stream);
            }
        });

        Self { port, request_times, handler }
    }

    fn set_handler(&self, handler: impl FnMut(TcpStream) + Send + 'static) {
        *self.handler.lock().unwrap() = Box::new(handler);
    }

    fn request_count(&self) -> usize {
        self.request_times.lock().unwrap().len()
    }
}

fn respond(mut stream: TcpStream, status: &str, fields: &str, body: &str) {
    let _ = read_raw_head(&mut stream);
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n{fields}\r\n{body}", body.len());
    let _ = stream.write_all(response.as_bytes());
}

/// Returns a handler that serves `keys` as a JWKS.
fn serve_keys(keys: &[&IssuerKey]) -> impl FnMut(TcpStream) + Send + 'static {
    let body = json!({"keys": keys.iter().map(|key| key.jwk()).collect::<Vec<_>>()}).to_string();
    move |stream| respond(stream, "200 OK", "", &body)
}

/// A token issuer whose keys are refreshed from a URL in the background.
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

        let issuers = Arc::new(TokenIssuers::open(&[config], guard).unwrap());

        // Use a long timeout: if the server stalls, a timed-out request arrives together with its retry.
        let timing = RefreshTiming {
            min_interval: MIN_FETCH_INTERVAL,
            initial_backoff: Duration::from_millis(50),
            timeout: Duration::from_secs(5),
        };
        Self { _runtime: spawn_on_new_runtime(Arc::clone(&issuers).refresh_keys(timing)), issuers }
    }

    fn verify(&self, key: &IssuerKey) -> Option<TokenError> {
        let claims = json!({"iss": ISSUER, "sub": "alice", "aud": "orders", "exp": now() + 600});
        self.issuers.verify(&sign(&key.header(), &claims, key), &service_a()).err()
    }

    fn warning(&self) -> String {
        self.issuers
            .iter()
            .flat_map(|issuer| issuer.warnings(SystemTime::now()))
            .map(|warning| warning.message)
            .collect()
    }
}

fn loopback_guard() -> AddressGuard {
    AddressGuard::new(vec!["127.0.0.0/8".parse().unwrap()], Vec::new())
}

#[test]
fn blocks_loopback_and_metadata_urls() {
    let key = IssuerKey::ec("k1");
    let server = JwksServer::start(serve_keys(&[&key]));
    for host in ["127.0.0.1", "169.254.169.254", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0", "localhost"] {
        let fixture = Fixture::start(host, server.port, &AddressGuard::default());
        wait_until(host, || fixture.warning().contains("resolves to forbidden address"));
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
    wait_until("the redirect warning", || fixture.warning().contains("redirects are not followed"));
    assert_eq!((fixture.verify(&key), redirect_target.request_count()), (Some(TokenError::KeysUnavailable), 0));
}

#[test]
fn rejects_oversized_slow_or_invalid_jwks() {
    let key = IssuerKey::ec("k1");
    let huge = format!("{{\"keys\":[],\"padding\":\"{}\"}}", "x".repeat(300 * 1024));
    let server = JwksServer::start(move |stream| respond(stream, "200 OK", "", &huge));
    let refresh = Duration::from_millis(300);
    let fixture = Fixture::with_timing("127.0.0.1", server.port, &loopback_guard(), refresh, TIMEOUT);
    wait_until("the size limit warning", || fixture.warning().contains("more than 262144 bytes"));
    server.set_handler(std::mem::forget);
    wait_until("the timeout warning", || fixture.warning().contains("timed out waiting for a complete response"));
    server.set_handler(|stream| respond(stream, "200 OK", "", "<html>"));
    wait_until("the invalid JWKS warning", || fixture.warning().contains("not a JSON Web Key Set"));
    assert_eq!(fixture.verify(&key), Some(TokenError::KeysUnavailable));

    server.set_handler(serve_keys(&[&key]));
    wait_until("a successful fetch", || fixture.verify(&key).is_none());
    wait_until("warnings to clear", || fixture.warning().is_empty());
}

#[test]
fn rate_limits_fetches_for_unknown_keys() {
    let key = IssuerKey::ec("k1");
    let unknown = IssuerKey::ec("k2");
    let server = JwksServer::start(serve_keys(&[&key]));
    let fixture = Fixture::start("127.0.0.1", server.port, &loopback_guard());
    wait_until("the initial keys", || fixture.verify(&key).is_none());

    let mut tokens = 0;
    wait_until("repeated fetches", || {
        tokens += 1;
        assert_eq!(fixture.verify(&unknown), Some(TokenError::UnknownKey));
        server.request_count() >= 4
    });

    let request_times = server.request_times.lock().unwrap().clone();
    let gaps: Vec<_> = request_times.windows(2).map(|pair| pair[1] - pair[0]).collect();

    // The test records when a request arrives, but the interval starts when its response has been read.
    assert!(gaps.iter().all(|gap| *gap >= MIN_FETCH_INTERVAL / 2), "{gaps:?} for {tokens} tokens");
    assert!(tokens > request_times.len(), "{tokens} tokens, {} requests", request_times.len());
}

#[test]
fn refetches_keys_on_unknown_kid() {
    let old = IssuerKey::ec("k1");
    let new = IssuerKey::ec("k2");
    let server = JwksServer::start(serve_keys(&[&old]));
    let fixture = Fixture::start("127.0.0.1", server.port, &loopback_guard());
    wait_until("the initial keys", || fixture.verify(&old).is_none());
    server.set_handler(serve_keys(&[&new]));
    wait_until("the new key", || fixture.verify(&new).is_none());
    assert_eq!(fixture.verify(&old), Some(TokenError::UnknownKey));
}

#[test]
fn uses_cached_keys_until_max_age() {
    let key = IssuerKey::ec("k1");
    let server = JwksServer::start(serve_keys(&[&key]));
    let refresh = Duration::from_millis(250);
    let max_age = Duration::from_secs(10);
    let fixture = Fixture::with_timing("127.0.0.1", server.port, &loopback_guard(), refresh, max_age);
    wait_until("the initial keys", || fixture.verify(&key).is_none());
    server.set_handler(|stream| respond(stream, "500 Internal Server Error", "", "sorry"));
    wait_until("the fetch failure warning", || fixture.warning().contains("using the previous keys"));
    assert_eq!(fixture.verify(&key), None);

    wait_until("the keys to become stale", || fixture.verify(&key) == Some(TokenError::KeysUnavailable));
    assert!(fixture.warning().contains("stale, so its tokens are rejected"), "{}", fixture.warning());

    server.set_handler(serve_keys(&[&key]));
    wait_until("the server to recover", || fixture.verify(&key).is_none());
}

#[test]
fn verifies_jwks_server_certificate() {
    let key = IssuerKey::ec("k1");
    let ca = DevCa::generate().unwrap();
    let leaf = LeafCert::issued_by(&ca, |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())]
    });
    let config = leaf.server_config(&[]);
    let body = json!({"keys": [key.jwk()]}).to_string();

    let server = JwksServer::start(move |stream| {
        let connection = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut tls = rustls::StreamOwned::new(connection, stream);
        let _ = read_raw_head(&mut tls);
        let _ = write!(tls, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    });

    let dir = tempfile::tempdir().unwrap();
    let correct_ca = dir.path().join("ca.pem");
    let wrong_ca = dir.path().join("other.pem");
    std::fs::write(&correct_ca, ca.certificate_pem()).unwrap();
    let other = DevCa::generate().unwrap();
    std::fs::write(&wrong_ca, other.certificate_pem()).unwrap();
    let untrusting = Fixture::over_tls(server.port, &wrong_ca);
    wait_until("the certificate warning", || untrusting.warning().contains("invalid peer certificate"));
    assert_eq!(untrusting.verify(&key), Some(TokenError::KeysUnavailable));

    let fixture = Fixture::over_tls(server.port, &correct_ca);
    wait_until("the initial keys", || fixture.verify(&key).is_none());
}
