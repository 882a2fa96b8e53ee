//! Tests JWT and JWT-SVID verification. The tests hold the issuer's private key, so they can sign arbitrary invalid
//! tokens.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use nova_daemon::component::ComponentRegistry;
use nova_engine::input::Token;
use nova_identity::TokenKeys;
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor::jwt::{RefreshTiming, TokenError, TokenIssuers};
use nova_supervisor_config::{KeySource, TokenConfig};
use nova_testkit::bundles::write_atomic;
use nova_testkit::tokens::{ISSUER, IssuerKey, SERVICE_A, compact, now, service_a, sign};
use nova_testkit::wait_until;
use serde_json::{Value, json};

use crate::spawn_on_new_runtime;

/// An issuer with a single key in a JWKS file, pinned to one algorithm.
struct Fixture {
    issuers: TokenIssuers,
    key: IssuerKey,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::with_key(IssuerKey::ec("k1"), Algorithm::ES256)
    }

    fn with_key(key: IssuerKey, algorithm: Algorithm) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jwks.json");
        std::fs::write(&path, json!({"keys": [key.jwk()]}).to_string()).unwrap();
        let config = config(KeySource::File(path), algorithm);
        let issuers = TokenIssuers::open(&[config], &AddressGuard::default()).unwrap();
        Self { issuers, key, _dir: dir }
    }

    fn verify(&self, token: &str) -> Result<Token, TokenError> {
        let verified = self.issuers.verify(token, &service_a())?;
        Ok(Token::clone(&verified.to_policy_token(["role", "scope", "n", "deep"].into_iter())))
    }

    /// Signs `claims` with the issuer's key and verifies the token.
    fn verify_claims(&self, claims: &Value) -> Result<Token, TokenError> {
        self.verify(&sign(&self.key.header(), claims, &self.key))
    }

    /// Applies `modify` to a valid token, signs it and returns the verification error.
    fn rejection_for(&self, modify: impl FnOnce(&mut Header, &mut Value)) -> TokenError {
        let mut header = self.key.header();
        let mut claims = valid_claims();
        modify(&mut header, &mut claims);
        self.verify(&sign(&header, &claims, &self.key)).expect_err("token must be rejected")
    }
}

fn config(keys: KeySource, algorithm: Algorithm) -> TokenConfig {
    TokenConfig {
        issuer: ISSUER.to_owned(),
        audiences: vec!["orders".to_owned(), "nova".to_owned()],
        keys,
        algorithms: vec![algorithm],
        leeway: Duration::from_secs(30),
        refresh: Duration::from_secs(300),
        max_age: Duration::from_secs(3600),
    }
}

fn valid_claims() -> Value {
    json!({"iss": ISSUER, "sub": "alice", "aud": "orders", "exp": now() + 60, "role": "admin"})
}

#[test]
fn rejects_unsigned_token() {
    let fixture = Fixture::new();
    for alg in ["none", "None", "NONE", "nOnE", ""] {
        let unsigned = compact(&json!({"alg": alg, "kid": "k1"}), &valid_claims(), b"");
        assert_eq!(fixture.verify(&unsigned).err(), Some(TokenError::Algorithm), "{alg:?}");
    }

    // The pinned algorithm with an empty signature.
    let unsigned = compact(&json!({"alg": "ES256", "kid": "k1"}), &valid_claims(), b"");
    assert_eq!(fixture.verify(&unsigned).err(), Some(TokenError::Signature));
}

#[test]
fn rejects_hmac_key_confusion() {
    let fixture = Fixture::new();
    let jwk = fixture.key.jwk().to_string();
    let rsa = Fixture::with_key(IssuerKey::rsa("r1"), Algorithm::RS256);
    for (fixture, secret) in [
        (&fixture, jwk.into_bytes()),
        (&fixture, fixture.key.public().to_vec()),
        (&rsa, rsa.key.public().to_vec()),
        (&rsa, rsa.key.public_pem().into_bytes()),
    ] {
        for algorithm in [Algorithm::HS256, Algorithm::HS384, Algorithm::HS512] {
            let header = Header { kid: fixture.key.header().kid, ..Header::new(algorithm) };
            let token =
                jsonwebtoken::encode(&header, &valid_claims(), &EncodingKey::from_secret(&secret).unwrap()).unwrap();
            assert_eq!(fixture.verify(&token).err(), Some(TokenError::Algorithm), "{algorithm:?}");
        }
    }
}

#[test]
fn rejects_unpinned_algorithm() {
    let rsa = Fixture::with_key(IssuerKey::rsa("r1"), Algorithm::RS256);
    for algorithm in [Algorithm::RS384, Algorithm::RS512, Algorithm::PS256] {
        assert_eq!(rsa.rejection_for(|header, _| header.alg = algorithm), TokenError::Algorithm, "{algorithm:?}");
    }
    assert_eq!(rsa.verify_claims(&valid_claims()).map(|token| token.subject), Ok(Some("alice".into())));
}

#[test]
fn ignores_keys_in_token_header() {
    let fixture = Fixture::new();
    let attacker = IssuerKey::ec("k1");
    let x5c = vec!["MIIB".to_owned()];
    let headers = [
        Header { jku: Some("http://169.254.169.254/keys".to_owned()), ..attacker.header() },
        Header { x5u: Some("http://127.0.0.1:1/cert".to_owned()), ..attacker.header() },
        Header { x5c: Some(x5c), ..attacker.header() },
        Header { jwk: Some(serde_json::from_value(attacker.jwk()).unwrap()), ..attacker.header() },
    ];

    for header in headers {
        let token = sign(&header, &valid_claims(), &attacker);
        assert_eq!(fixture.verify(&token).err(), Some(TokenError::Signature), "{header:?}");
        // These headers are ignored if the signature is valid.
        assert!(fixture.verify(&sign(&header, &valid_claims(), &fixture.key)).is_ok(), "{header:?}");
    }
}

#[test]
fn matches_kid_literally() {
    let fixture = Fixture::new();
    for id in ["../../../etc/passwd", "/dev/null", "k1\u{0}", "K1", "k1 ", "' or '1'='1", "", "http://127.0.0.1/k1"] {
        let error = fixture.rejection_for(|header, _| header.kid = Some(id.to_owned()));
        assert_eq!(error, TokenError::UnknownKey, "{id:?}");
    }
}

#[test]
fn rejects_critical_extensions() {
    let fixture = Fixture::new();
    assert_eq!(fixture.rejection_for(|header, _| header.crit = Some(vec!["exp".to_owned()])), TokenError::Critical);
    assert_eq!(fixture.rejection_for(|header, _| header.extras.insert("b64", false)), TokenError::Critical);
}

#[test]
fn rejects_oversized_token() {
    let error = Fixture::new().rejection_for(|_, claims| claims["padding"] = "x".repeat(8 * 1024).into());
    assert_eq!(error, TokenError::Oversized);
}

#[test]
fn rejects_forged_or_tampered_token() {
    let fixture = Fixture::new();
    let other_key = sign(&fixture.key.header(), &valid_claims(), &IssuerKey::ec("k1"));
    assert_eq!(fixture.verify(&other_key).err(), Some(TokenError::Signature));

    let token = sign(&fixture.key.header(), &valid_claims(), &fixture.key);
    let (head, signature) = token.rsplit_once('.').unwrap();
    let mut other = valid_claims();
    other["sub"] = "root".into();
    let forged = sign(&fixture.key.header(), &other, &IssuerKey::ec("k1"));
    let (forged_head, _) = forged.rsplit_once('.').unwrap();
    assert_eq!(fixture.verify(&format!("{forged_head}.{signature}")).err(), Some(TokenError::Signature));

    for malformed in
        [format!("{head}."), format!("{head}.{signature}="), format!("{token}.x"), format!(" {token}"), head.to_owned()]
    {
        assert!(fixture.verify(&malformed).is_err(), "{malformed}");
    }

    assert!(fixture.verify(&token).is_ok());
}

#[test]
fn rejects_wrong_or_missing_audience() {
    let fixture = Fixture::new();
    let wrong = json!([null, "invoices", ["invoices", "x"], [], 7, {"orders": true}, ""]);
    for aud in wrong.as_array().unwrap() {
        assert_eq!(fixture.rejection_for(|_, claims| claims["aud"] = aud.clone()), TokenError::Audience, "{aud}");
    }

    let remove_audience = |_: &mut Header, claims: &mut Value| _ = claims.as_object_mut().unwrap().remove("aud");
    assert_eq!(fixture.rejection_for(remove_audience), TokenError::Audience);

    let mut multiple_audiences = valid_claims();
    multiple_audiences["aud"] = json!(["invoices", "nova"]);
    assert!(fixture.verify_claims(&multiple_audiences).is_ok());
}

#[test]
fn validates_exp_and_nbf() {
    let fixture = Fixture::new();
    assert_eq!(fixture.rejection_for(|_, claims| claims["exp"] = (now() - 60).into()), TokenError::Expired);
    assert_eq!(fixture.rejection_for(|_, claims| claims["nbf"] = (now() + 90).into()), TokenError::NotYetValid);

    for exp in [Value::Null, json!("soon"), json!(-1), json!([])] {
        assert_eq!(fixture.rejection_for(|_, claims| claims["exp"] = exp.clone()), TokenError::Claims, "{exp}");
    }

    // Within the configured leeway of 30 seconds.
    let mut skewed = valid_claims();
    skewed["exp"] = (now() - 2).into();
    skewed["nbf"] = (now() + 2).into();
    assert!(fixture.verify_claims(&skewed).is_ok());
}

#[test]
fn rejects_wrong_issuer() {
    let fixture = Fixture::new();
    let wrong = json!(["https://evil.test", "https://issuer.test/", "HTTPS://issuer.test", "", null]);
    for iss in wrong.as_array().unwrap() {
        assert_eq!(fixture.rejection_for(|_, claims| claims["iss"] = iss.clone()), TokenError::Issuer, "{iss}");
    }
    assert_eq!(fixture.rejection_for(|_, claims| claims["iss"] = json!([ISSUER])), TokenError::Malformed);
}

#[test]
fn extracts_only_requested_claims() {
    let fixture = Fixture::new();
    let mut claims = valid_claims();
    claims["role"] = json!(["ops", 7, true, {"a": 1}, null, "admin"]);
    claims["scope"] = "read write".into();
    claims["n"] = 5.into();
    claims["deep"] = json!({"role": "admin"});
    claims["secret"] = "not requested".into();
    let token = fixture.verify_claims(&claims).unwrap();
    assert_eq!((&*token.issuer, token.subject.as_deref()), (ISSUER, Some("alice")));

    let values = |name: &str| token.claim(name).iter().map(|value| value.to_string()).collect::<Vec<_>>();
    assert_eq!(values("role"), ["ops", "7", "true", "admin"]);
    assert_eq!((values("scope"), values("n")), (vec!["read".to_owned(), "write".to_owned()], vec!["5".to_owned()]));
    assert_eq!(token.claims.keys().map(|name| &**name).collect::<Vec<_>>(), ["n", "role", "scope"]);
}

const DOMAIN: &str = "nova.test";
const WORKLOAD_X: &str = "spiffe://nova.test/t/t/w/x";

/// Serializes a SPIFFE bundle from keys and their `use` values.
fn spiffe_bundle(keys: &[(&IssuerKey, &str)]) -> String {
    let to_jwk = |(key, usage): &(&IssuerKey, &str)| {
        let mut jwk = key.jwk();
        jwk["use"] = (*usage).into();
        jwk
    };
    json!({"spiffe_sequence": 1, "keys": keys.iter().map(to_jwk).collect::<Vec<_>>()}).to_string()
}

/// Returns issuers that trust a local SPIFFE bundle, along with its `jwt-svid` and `x509-svid` keys.
fn svid_issuers() -> (TokenIssuers, IssuerKey, IssuerKey) {
    let jwt = IssuerKey::ec("jwt");
    let x509 = IssuerKey::ec("x509");
    let dir = tempfile::tempdir().unwrap();
    let bundle = spiffe_bundle(&[(&jwt, "jwt-svid"), (&x509, "x509-svid")]);
    std::fs::write(dir.path().join("bundle.json"), bundle).unwrap();
    let issuers = TokenIssuers::default().with_svids(DOMAIN, TokenKeys::File(dir.path().join("bundle.json"))).unwrap();
    (issuers, jwt, x509)
}

fn svid_claims() -> Value {
    json!({"sub": WORKLOAD_X, "aud": [SERVICE_A], "exp": now() + 60})
}

#[test]
fn validates_jwt_svid() {
    let (issuers, key, x509) = svid_issuers();
    let verify = |claims: &Value, key: &IssuerKey| {
        issuers
            .verify(&sign(&key.header(), claims, key), &service_a())
            .map(|verified| verified.to_policy_token([].into_iter()))
    };

    let claims_with = |claim: &str, value: Value| {
        let mut claims = svid_claims();
        claims[claim] = value;
        claims
    };

    let cases = [
        (claims_with("aud", json!("orders")), TokenError::Audience),
        (claims_with("aud", json!("spiffe://nova.test/t/t/w/b")), TokenError::Audience),
        (claims_with("sub", json!("spiffe://other.test/t/t/w/x")), TokenError::Issuer),
        (claims_with("sub", json!("spiffe://nova.test/t/t/w/../w/x")), TokenError::Issuer),
        (claims_with("sub", json!("alice")), TokenError::Issuer),
        (claims_with("sub", Value::Null), TokenError::Issuer),
        (claims_with("exp", json!(now() - 60)), TokenError::Expired),
        (claims_with("exp", Value::Null), TokenError::Claims),
    ];

    for (claims, expected) in cases {
        assert_eq!(verify(&claims, &key).err(), Some(expected), "{claims}");
    }

    // An `x509-svid` key must not verify tokens.
    assert_eq!(verify(&svid_claims(), &x509).err(), Some(TokenError::UnknownKey));
    let token = verify(&svid_claims(), &key).unwrap();
    assert_eq!((&*token.issuer, token.subject.as_deref()), ("spiffe://nova.test", Some(WORKLOAD_X)));
}

#[test]
fn reloads_jwt_svid_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("bundle.json");
    let write_bundle = |text: &str| write_atomic(&path, text.as_bytes());
    let issuers = Arc::new(TokenIssuers::default().with_svids(DOMAIN, TokenKeys::File(path.clone())).unwrap());
    let components = ComponentRegistry::new(issuers.iter().map(|issuer| Arc::clone(issuer) as _).collect());
    let warnings = || components.warnings(SystemTime::now());
    let _runtime = spawn_on_new_runtime(Arc::clone(&components).watch());
    let first = IssuerKey::ec("first");
    let second = IssuerKey::ec("second");
    let verify_error = |key: &IssuerKey| issuers.verify(&sign(&key.header(), &svid_claims(), key), &service_a()).err();
    assert_eq!((verify_error(&first), warnings()), (Some(TokenError::Issuer), vec![]), "the bundle is optional");

    write_bundle(&spiffe_bundle(&[(&first, "jwt-svid")]));
    wait_until("the first key", || verify_error(&first).is_none());
    write_bundle(&spiffe_bundle(&[(&second, "jwt-svid")]));
    wait_until("the second key", || verify_error(&second).is_none());
    assert_eq!(verify_error(&first), Some(TokenError::UnknownKey));

    write_bundle("not a bundle");
    wait_until("the invalid bundle warning", || {
        warnings().iter().any(|warning| warning.message.contains("keeping the previous keys"))
    });
    assert_eq!(verify_error(&second), None);
}

#[test]
fn drops_withdrawn_or_stale_jwt_svid_keys() {
    let (source, keys) = tokio::sync::watch::channel(Arc::<[u8]>::default());
    let issuers = Arc::new(TokenIssuers::default().with_svids(DOMAIN, TokenKeys::Pushed(keys)).unwrap());
    let _runtime = spawn_on_new_runtime(Arc::clone(&issuers).refresh_keys(RefreshTiming::default()));
    let key = IssuerKey::ec("first");
    let verify_error = || issuers.verify(&sign(&key.header(), &svid_claims(), &key), &service_a()).err();
    let publish = |set: String| drop(source.send_replace(set.into_bytes().into()));
    let components = ComponentRegistry::new(issuers.iter().map(|issuer| Arc::clone(issuer) as _).collect());
    let warnings = |hours| {
        components
            .warnings(SystemTime::now() + Duration::from_hours(hours))
            .into_iter()
            .map(|warning| warning.message)
            .collect::<String>()
    };

    // A source may report an empty key set in either form.
    for empty_set in ["", r#"{"keys": []}"#] {
        publish(json!({"keys": [key.jwk()]}).to_string());
        wait_until("the key to be added", || verify_error().is_none());
        assert_eq!(warnings(23), "");
        assert!(warnings(25).contains("stale, so its tokens are rejected"), "{}", warnings(25));
        publish(empty_set.to_owned());
        wait_until("the key to be removed", || verify_error().is_some());
    }
}

/// Complements the `token` fuzz target with single-byte mutations of a valid token.
#[test]
fn fuzz_smoke_rejects_mutated_token() {
    let fixture = Fixture::new();
    let token = sign(&fixture.key.header(), &valid_claims(), &fixture.key);
    for index in 0..token.len() {
        for byte in [b'.', b'=', b'A', b'B', b' ', 0, 0xff] {
            let mut mutated = token.clone().into_bytes();
            if mutated[index] == byte {
                continue;
            }

            mutated[index] = byte;
            let _ = nova_supervisor::jwt::UnverifiedToken::parse(&mutated);

            if let Ok(text) = std::str::from_utf8(&mutated) {
                assert!(fixture.verify(text).is_err(), "byte {index} as {byte}");
            }
        }
    }

    let set = json!({"keys": [fixture.key.jwk()]}).to_string().into_bytes();
    for index in 0..set.len() {
        for byte in [b'"', b'{', b']', b'0', 0, 0xff] {
            let mut mutated = set.clone();
            mutated[index] = byte;
            let _ = nova_supervisor::jwt::KeySet::parse("fuzz", &mutated);
            let _ = nova_supervisor::jwt::KeySet::parse("fuzz", &mutated[..index]);
        }
    }
}
