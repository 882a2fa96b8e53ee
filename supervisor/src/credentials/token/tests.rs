use std::pin::pin;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{FutureExt, poll};
use nova_engine::data::TokenSource;
use nova_proto::ids::{SpiffeId, TenantId, WorkloadId, WorkloadKey};
use serde_json::{Value, json};
use tokio::time::advance;

use super::*;
use crate::credentials::Credential;

const LIFETIME: Duration = Duration::from_secs(100);
const ASSERTION: &str = "eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJ4In0.Zk3q-0pT7uVw_Lm9XcB2rYd8HsN4aJe6GiK1oQf5";
const CURRENT_TOKEN: &str = "u7Rb/2Kx+9Wm4Tz6Qa1Hd8Ns=";

/// A response in the layout of AWS's API reference.
const STS_RESPONSE: &str = r#"<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">
  <AssumeRoleWithWebIdentityResult>
    <Audience>sts.amazonaws.com</Audience>
    <AssumedRoleUser><Arn>arn:aws:sts::1:assumed-role/web/web.shop</Arn></AssumedRoleUser>
    <Credentials>
      <SessionToken>
        session/a&#43;b==
      </SessionToken>
      <SecretAccessKey>secret</SecretAccessKey>
      <Expiration>1970-01-01T00:15:00Z</Expiration>
      <AccessKeyId>ASIA1</AccessKeyId>
    </Credentials>
  </AssumeRoleWithWebIdentityResult>
</AssumeRoleWithWebIdentityResponse>"#;

fn entry(cache: &TokenCache, workload: &str, audience: &str) -> Arc<TokenEntry> {
    let workload = SpiffeId::new(format!("spiffe://nova.test/t/t/w/{workload}")).unwrap();
    let source = Arc::new(TokenSource { audience: audience.to_owned(), endpoint: None });
    cache.entry(&workload, "api", &TokenTerms { source, ca: None, ceilings: None })
}

fn filled_entry(cache: &TokenCache) -> Arc<TokenEntry> {
    let entry = entry(cache, "x", "api");
    entry.start_fetch().unwrap().finish(Token::new("first", LIFETIME));
    entry
}

fn current(entry: &TokenEntry) -> Result<String, TokenError> {
    let token = entry.token().now_or_never().expect("the request should not wait")?;
    Ok(String::from_utf8(token.value.text().unwrap().to_vec()).unwrap())
}

/// Returns the reference that a request has to the current token.
fn send(entry: &Arc<TokenEntry>) -> SentToken {
    let token = entry.token().now_or_never().unwrap().unwrap();
    SentToken::new(Arc::clone(entry), &token)
}

fn lifetime_secs(body: &str) -> Result<u64, TokenError> {
    parse_token_response(StatusCode::OK, body.as_bytes(), Redactor::default()).map(|token| token.lifetime.as_secs())
}

fn sts_response(status: StatusCode, body: &str) -> Result<Token, TokenError> {
    let redactor = Redactor { assertion: ASSERTION, current: None };
    parse_sts_response(status, body.as_bytes(), redactor, SystemTime::UNIX_EPOCH)
}

fn rejection(body: &Value) -> TokenError {
    let current = Credential::parse("api", CURRENT_TOKEN.as_bytes()).unwrap();
    let redactor = Redactor { assertion: ASSERTION, current: Some(&current) };
    parse_token_response(StatusCode::BAD_REQUEST, body.to_string().as_bytes(), redactor).err().unwrap()
}

fn description(text: &str) -> String {
    let error = rejection(&json!({"error": "invalid_client", "error_description": text}));
    error.description().unwrap().as_str().to_owned()
}

#[tokio::test(start_paused = true)]
async fn renews_at_half_lifetime() {
    let entry = filled_entry(&TokenCache::default());
    advance(Duration::from_secs(49)).await;
    assert!(entry.start_fetch().is_none());

    advance(Duration::from_secs(1)).await;
    let fetch = entry.start_fetch().unwrap();
    assert!(entry.start_fetch().is_none());
    assert_eq!(current(&entry).unwrap(), "first");

    fetch.finish(Token::new("second", LIFETIME));
    assert_eq!(current(&entry).unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn keeps_token_only_until_expiry() {
    let cache = TokenCache::default();
    let entry = filled_entry(&cache);

    advance(Duration::from_secs(89)).await;
    entry.start_fetch().unwrap().finish(Err(TokenError::Redirect));
    assert_eq!(current(&entry).unwrap(), "first");
    assert_eq!(cache.warnings().len(), 1);

    advance(Duration::from_secs(1)).await;
    assert_eq!(current(&entry), Err(TokenError::Redirect));
}

#[tokio::test(start_paused = true)]
async fn failed_token_fetch_backs_off() {
    let entry = entry(&TokenCache::default(), "x", "api");
    for delay in [1, 2, 4, 8, 10, 10] {
        entry.start_fetch().unwrap().finish(Err(TokenError::Malformed));

        advance(Duration::from_secs(delay - 1)).await;
        assert!(entry.start_fetch().is_none());
        advance(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rejections_cause_one_fetch_in_ten_seconds() {
    for does_fetch_succeed in [true, false] {
        let entry = filled_entry(&TokenCache::default());
        let mut fetched_at = Vec::new();

        for second in 0..45 {
            send(&entry).report_rejection();
            if let Some(fetch) = entry.start_fetch() {
                fetched_at.push(second);
                fetch.finish(if does_fetch_succeed {
                    Token::new("next", LIFETIME)
                } else {
                    Err(TokenError::Malformed)
                });
            }
            advance(Duration::from_secs(1)).await;
        }

        assert_eq!(fetched_at, [10, 20, 30, 40]);
    }
}

#[tokio::test(start_paused = true)]
async fn ignores_rejection_of_replaced_token() {
    let entry = filled_entry(&TokenCache::default());
    let first = send(&entry);

    advance(Duration::from_secs(50)).await;
    entry.start_fetch().unwrap().finish(Token::new("second", LIFETIME));
    first.report_rejection();

    advance(Duration::from_secs(49)).await;
    assert!(entry.start_fetch().is_none());
}

#[tokio::test(start_paused = true)]
async fn waits_briefly_for_replacement() {
    let entry = filled_entry(&TokenCache::default());
    send(&entry).report_rejection();
    assert_eq!(current(&entry).unwrap(), "first");

    advance(Duration::from_secs(10)).await;
    let fetch = entry.start_fetch().unwrap();
    assert!(entry.token().now_or_never().is_none());

    advance(Duration::from_secs(2)).await;
    assert_eq!(current(&entry).unwrap(), "first");

    fetch.finish(Token::new("second", LIFETIME));
    assert_eq!(current(&entry).unwrap(), "second");
}

#[tokio::test]
async fn cancelled_fetch_wakes_requests() {
    let entry = entry(&TokenCache::default(), "x", "api");
    let fetch = entry.start_fetch().unwrap();
    let mut waiting = pin!(entry.token());
    assert!(poll!(&mut waiting).is_pending());

    drop(fetch);
    assert_eq!(waiting.await.err(), Some(TokenError::Cancelled));
}

#[tokio::test]
async fn separates_workloads_and_terms() {
    let cache = TokenCache::default();
    filled_entry(&cache);

    assert!(current(&entry(&cache, "y", "api")).is_err());
    assert!(current(&entry(&cache, "x", "api")).is_ok());
    assert!(current(&entry(&cache, "x", "other")).is_err());
}

#[test]
fn reads_lifetime_leniently() {
    for (field, expected) in [("300", 300), ("\"300\"", 300), ("299.9", 299), ("null", 60), ("86400", 3600)] {
        let body = format!(r#"{{"access_token": "a", "token_type": "bearer", "expires_in": {field}, "other": []}}"#);
        assert_eq!(lifetime_secs(&body), Ok(expected), "{field}");
    }
}

#[test]
fn rejects_unusable_token_responses() {
    for (body, expected) in [
        ("<html>", TokenError::Malformed),
        (r#"{"refresh_token": "a"}"#, TokenError::Malformed),
        (r#"{"access_token": "a", "expires_in": -1}"#, TokenError::Malformed),
        (r#"{"access_token": "a", "expires_in": "NaN"}"#, TokenError::Malformed),
        (r#"{"access_token": "a", "expires_in": 0}"#, TokenError::Expired),
        (r#"{"access_token": "a", "token_type": "DPoP"}"#, TokenError::Unusable),
        (r#"{"access_token": ""}"#, TokenError::Unusable),
        (r#"{"access_token": "a\n"}"#, TokenError::Unusable),
        (r#"{"access_token": "a\r\nX-Admin: 1"}"#, TokenError::Unusable),
    ] {
        assert_eq!(lifetime_secs(body), Err(expected), "{body}");
    }
}

#[test]
fn only_operator_sees_server_text() {
    for (body, for_guest, appended) in [
        (json!({"error": "invalid_client", "error_description": "Wrong aud"}), "400 invalid_client", ": Wrong aud"),
        (json!({"error": "invalid_grant", "error_description": null}), "400 invalid_grant", ""),
        (json!({"error": "Realm does not exist"}), "400 Bad Request", ": Realm does not exist"),
        (json!({"error": ASSERTION}), "400 Bad Request", ": [redacted]"),
        (json!(["other"]), "400 Bad Request", ""),
    ] {
        let error = rejection(&body);
        assert_eq!(error.guest_message(), format!("the token endpoint responded with {for_guest}"));
        assert_eq!(error.operator_message(), error.guest_message() + appended);
    }
}

#[test]
fn redacts_quoted_secrets() {
    for secret in [ASSERTION, CURRENT_TOKEN] {
        let percent_encoded: String = secret.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let shortened = format!("...{}", &secret[secret.len() - 16..]);

        for quoted in [format!("'{secret}'"), STANDARD.encode(secret), hex::encode(secret), percent_encoded, shortened]
        {
            assert_eq!(description(&format!("Bad token {quoted} here")), "Bad token [redacted] here");
        }
    }

    let (first, second) = ASSERTION.split_at(50);
    assert_eq!(description(&format!("{first}\r\n{second}")), "[redacted] [redacted]");
}

#[test]
fn redacts_unknown_keys_but_not_names() {
    assert_eq!(description("Key 'r4Tq8VnK/2xLp9+WcZ7hB1mYd5GsF0jUe3AoN6iX' exists"), "Key [redacted] exists");

    for text in [
        "Not authorized to perform sts:AssumeRoleWithWebIdentity on arn:aws:iam::123456789012:role/ShopWebReadOnlyAccess",
        "AADSTS700213: No match for 'spiffe://example.org/t/shop/w/web'. Trace ID: 3b1f6c52-8d0e-4a47-9c1a-5e2f7d9b0a64",
    ] {
        assert_eq!(description(text), text);
    }
}

#[test]
fn truncation_reveals_no_secret() {
    for padding in 400..520 {
        let description = description(&format!("{} {CURRENT_TOKEN}", "x".repeat(padding)));
        assert!(!description.contains(&CURRENT_TOKEN[..8]), "{description}");
    }
}

#[test]
fn bounds_and_escapes_description() {
    assert_eq!(description("a\r\nb\x1b[2J\u{202e}"), r"a b\u{1b}[2J\u{202e}");

    for unit in ["x", "\x1b", "\u{20ac}"] {
        let description = description(&unit.repeat(10_000));
        assert!(description.len() == 515 && description.ends_with("..."), "{description}");
    }
}

#[test]
fn reads_sts_keys() {
    for (expiration, lifetime) in [("00:15:00Z", 900), ("00:15:00.123456789Z", 900), ("12:00:00Z", 3600)] {
        let token = sts_response(StatusCode::OK, &STS_RESPONSE.replace("00:15:00Z", expiration)).unwrap();
        assert_eq!(token.lifetime.as_secs(), lifetime);

        let expected = CredentialValue::from_session("ASIA1", "secret", "session/a+b==").unwrap();
        assert!(token.value == expected);
    }
}

#[test]
fn rejects_unusable_sts_responses() {
    let oversized = "a".repeat(16 * 1024);
    for (from, to, expected) in [
        ("00:15:00Z", "00:00:00Z", TokenError::Expired),
        ("1970-01-01T00:15:00Z", "900", TokenError::MalformedKeys),
        ("SessionToken", "Other", TokenError::MalformedKeys),
        (">secret<", "><", TokenError::MalformedKeys),
        ("ASIA1", "ASIA1&#13;&#10;X-Admin: 1", TokenError::MalformedKeys),
        ("session/", "session<!-- -->/", TokenError::MalformedKeys),
        ("session/", &oversized, TokenError::MalformedKeys),
        ("</Credentials>", "", TokenError::MalformedKeys),
        (
            "<AssumeRoleWithWebIdentityResponse",
            "<!DOCTYPE a [<!ENTITY b 'c'>]><AssumeRoleWithWebIdentityResponse",
            TokenError::MalformedKeys,
        ),
    ] {
        assert_eq!(sts_response(StatusCode::OK, &STS_RESPONSE.replace(from, to)).err(), Some(expected), "{from}");
    }
}

#[test]
fn bounds_xml_complexity() {
    let nested = "<a>".repeat(20_000);
    let siblings = "<a/>".repeat(256);
    let attributes: Vec<_> = (0..256).map(|index| format!("a{index}=''")).collect();

    for padding in [nested, siblings, format!("<a {}/>", attributes.join(" "))] {
        let padded = STS_RESPONSE.replace("<Credentials>", &format!("{padding}<Credentials>"));
        assert_eq!(sts_response(StatusCode::OK, &padded).err(), Some(TokenError::MalformedKeys));
    }
}

#[test]
fn reads_sts_errors() {
    let body = format!(
        "<ErrorResponse><Error><Type>Sender</Type><Code>InvalidIdentityToken</Code>\
         <Message>Couldn&apos;t verify {ASSERTION}</Message></Error></ErrorResponse>"
    );
    let error = sts_response(StatusCode::BAD_REQUEST, &body).err().unwrap();

    assert_eq!(error.guest_message(), "the token endpoint responded with 400 InvalidIdentityToken");
    assert_eq!(error.description().unwrap().as_str(), "Couldn't verify [redacted]");
}

#[test]
fn session_name_fits_sts() {
    let label = "a".repeat(63);
    let workload = WorkloadKey { tenant: TenantId::new(&label).unwrap(), name: WorkloadId::new(&label).unwrap() };
    assert_eq!(sts::session_name(&workload), format!("{label}."));
}
