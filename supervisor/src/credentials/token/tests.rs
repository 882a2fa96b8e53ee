use std::pin::pin;
use std::sync::Arc;

use futures_util::{FutureExt, poll};
use nova_engine::data::TokenSource;
use nova_proto::ids::SpiffeId;
use tokio::time::advance;

use super::cache::TokenEntry;
use super::*;

const LIFETIME: Duration = Duration::from_secs(100);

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

fn lifetime_secs(body: &str) -> Result<u64, TokenError> {
    parse_token_response(StatusCode::OK, body.as_bytes()).map(|token| token.lifetime.as_secs())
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
fn reports_only_registered_error_codes() {
    for (body, expected) in [
        (r#"{"error": "invalid_grant", "error_description": "the.assertion"}"#, "400 invalid_grant"),
        (r#"{"error": "the.assertion"}"#, "400 Bad Request"),
    ] {
        let error = parse_token_response(StatusCode::BAD_REQUEST, body.as_bytes()).err().unwrap();
        assert_eq!(error.to_string(), format!("the token endpoint responded with {expected}"));
    }
}
