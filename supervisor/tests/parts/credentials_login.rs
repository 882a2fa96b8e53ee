//! Login to a real Vault server over TLS with the supervisor's own JWT-SVID.

use std::fs::{Permissions, set_permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use nova_daemon::component::Component;
use nova_identity::{DevCa, DevSource, IdentityRequest, IdentitySource, JwtSvidError, Subscription, TrustBundles};
use nova_supervisor::credentials::Credentials;
use nova_supervisor::endpoint::table::EndpointTable;
use nova_supervisor::endpoint::{Endpoint, EndpointSpec};
use nova_supervisor_config::{CredentialConfig, ServiceTransport, ServiceUrl, VaultConfig, VaultLogin};
use nova_testkit::node::endpoint::spec;
use nova_testkit::tokens::{IssuerKey, now, sign};
use nova_testkit::vault::Vault;
use nova_testkit::{TIMEOUT, issue_cert, wait_until};
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::control_support::foreign_socket;

/// DER `SubjectPublicKeyInfo` prefix that precedes a P-256 point.
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
const SUPERVISOR_ID: &str = "spiffe://prod.example/supervisor/node-1";

/// An identity source that also issues JWT-SVIDs.
struct JwtSource {
    certificates: DevSource,
    key: IssuerKey,
    /// Makes the next token request panic, to test that the refresh task restarts.
    panic_once: AtomicBool,
}

impl IdentitySource for JwtSource {
    fn subscribe(&self, request: IdentityRequest) -> Subscription {
        self.certificates.subscribe(request)
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.certificates.trust_bundles()
    }

    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    fn fetch_own_token(&self, audience: &str) -> BoxFuture<'_, Result<Zeroizing<String>, JwtSvidError>> {
        assert!(!self.panic_once.swap(false, Ordering::SeqCst), "injected panic");
        let claims = json!({"sub": SUPERVISOR_ID, "aud": [audience], "iat": now(), "exp": now() + 300});
        ready(Ok(Zeroizing::new(sign(&self.key.header(), &claims, &self.key)))).boxed()
    }
}

fn open(url: ServiceUrl, uid: Option<u32>, ca: Option<PathBuf>, login: VaultLogin) -> Arc<Credentials> {
    let path = "secret/data/nova/{tenant}/{workload}/{name}".to_owned();
    let refresh = Duration::from_millis(300);
    let max_stale = Duration::from_secs(3600);
    let config = VaultConfig { url, uid, ca, path, login, refresh, max_stale };
    Arc::new(Credentials::open(Some(&CredentialConfig::Vault(config))).unwrap())
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn logs_in_and_renews_with_jwt_svid() {
    let address = SocketAddr::from(([127, 0, 0, 1], nova_testkit::free_port()));
    let ca = DevCa::generate().unwrap();
    let certificate = issue_cert(&ca, "spiffe://stores/vault", "localhost");
    let vault = Vault::start_with(Some((&address.to_string(), &certificate)));
    let key = IssuerKey::ec("k1");
    let public = STANDARD.encode([P256_SPKI_PREFIX.as_slice(), key.public()].concat());
    let pem = format!("-----BEGIN PUBLIC KEY-----\n{public}\n-----END PUBLIC KEY-----\n");
    let audience = format!("https://localhost:{}", address.port());
    vault.admin_request("POST", "sys/auth/jwt", json!({"type": "jwt"}));
    vault.admin_request("POST", "auth/jwt/config", json!({"jwt_validation_pubkeys": [pem]}));
    let role = json!({
        "role_type": "jwt", "user_claim": "sub", "bound_subject": SUPERVISOR_ID, "bound_audiences": [audience],
        "token_policies": ["nova"], "token_ttl": "4s",
    });
    vault.admin_request("POST", "auth/jwt/role/node", role);
    vault.put_secret("t/x/pay-key", json!({"value": "s3cr3t"}));

    let endpoints = Arc::new(EndpointTable::default());
    let x = EndpointSpec { credentials: ["pay-key".to_owned()].into(), ..spec("x", "prod.example") };
    endpoints.insert(&Endpoint::new(x.clone()));
    let certificates = DevSource::new(true, DevCa::generate().unwrap()).unwrap();
    let identity: Arc<dyn IdentitySource> =
        Arc::new(JwtSource { certificates, key, panic_once: AtomicBool::new(true) });
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("ca.pem"), ca.certificate_pem()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let start_refresh = |role: &str| {
        let transport = ServiceTransport::Tls { host: "localhost".to_owned(), port: address.port() };
        let url = ServiceUrl { transport, authority: format!("localhost:{}", address.port()), path: "/".to_owned() };
        let login = VaultLogin::Svid { mount: "jwt".to_owned(), role: role.to_owned() };
        let credentials = open(url, None, Some(dir.path().join("ca.pem")), login);
        runtime.spawn(Arc::clone(&credentials).run_refresh(
            Arc::clone(&endpoints),
            Arc::default(),
            Arc::clone(&identity),
        ));
        credentials
    };

    let credentials = start_refresh("node");
    wait_until("the secret is loaded", || credentials.get(&x.workload, "pay-key").is_ok());
    let logins = || vault.request_counts().get("auth/jwt/login").copied().unwrap_or_default();
    wait_until("the login is renewed repeatedly", || logins() >= 3);
    wait_until("there is no store warning", || {
        !credentials.warnings(SystemTime::now()).iter().any(|warning| warning.message.contains("store"))
    });
    let rejected = start_refresh("missing");
    wait_until("the rejected login is reported with Vault's error", || {
        let parts = ["bound_audiences", "role \"missing\" could not be found"];
        rejected
            .warnings(SystemTime::now())
            .iter()
            .any(|warning| parts.iter().all(|part| warning.message.contains(part)))
    });
}

#[tokio::test]
async fn sends_no_token_to_untrusted_socket() {
    let dir = tempfile::tempdir().unwrap();
    let shared = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    let socket = shared.path().join("vault.sock");
    std::fs::write(&token, "hvs.s3cr3t").unwrap();
    set_permissions(&token, Permissions::from_mode(0o600)).unwrap();
    set_permissions(shared.path(), Permissions::from_mode(0o777)).unwrap();
    let (listener, vault_uid) = foreign_socket(&socket);
    let transport = ServiceTransport::Unix(socket);
    let url = ServiceUrl { transport, authority: "localhost".to_owned(), path: "/".to_owned() };
    let credentials = open(url, Some(vault_uid), None, VaultLogin::Token(token));
    let identity = Arc::new(DevSource::new(true, DevCa::generate().unwrap()).unwrap());
    let refresh_task = tokio::spawn(Arc::clone(&credentials).run_refresh(
        Arc::new(EndpointTable::default()),
        Arc::default(),
        identity,
    ));
    let (mut stream, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut sent = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut sent)).await.unwrap().unwrap();
    assert_eq!(sent, b"", "no bytes may be sent to an untrusted peer");

    wait_until("the untrusted socket is reported", || {
        credentials
            .warnings(SystemTime::now())
            .iter()
            .any(|warning| warning.message.contains("set [credentials] vault_uid"))
    });
    refresh_task.abort();
}
