//! AWS Signature Version 4, in the `Authorization` header.
//!
//! `host`, `content-type`, `content-md5` and all `x-amz-*` headers are signed. Other headers may change in transit. The
//! path is percent-encoded once for S3 and twice for all other services.
//!
//! TLS already protects the body, so it is hashed only where AWS requires it. S3 accepts `UNSIGNED-PAYLOAD`, which lets
//! uploads stream, while bodies for other services are buffered and hashed. A hash supplied by the app is kept, since
//! it does not depend on the signer.

mod chunks;

use std::collections::BTreeSet;
use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};
use http::header::GetAll;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use nova_framing::unescape_target;
use percent_encoding::{AsciiSet, percent_decode_str, percent_encode};
use zeroize::Zeroizing;

pub(crate) use self::chunks::ChunkSigner;
use super::encode;
use super::error::InjectionError;
use super::value::AwsKeys;

const DATE: HeaderName = HeaderName::from_static("x-amz-date");
const TOKEN: HeaderName = HeaderName::from_static("x-amz-security-token");
const CONTENT_HASH: HeaderName = HeaderName::from_static("x-amz-content-sha256");
/// Headers of the app's own signature, which are removed before signing.
pub(super) static REPLACED_HEADERS: [HeaderName; 3] = [header::AUTHORIZATION, DATE, TOKEN];
/// Payload markers for bodies that are neither hashed nor signed per chunk.
const UNSIGNED: [&str; 2] = ["UNSIGNED-PAYLOAD", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"];

/// Payloads in `aws-chunked` framing with a signature on each chunk.
const SIGNED_CHUNKS: [&str; 2] = ["STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"];
/// Query parameters of a presigned URL in signature versions 4 and 2. The first of each list identifies the version.
const PRESIGNATURES: [&[&str]; 2] = [
    &[
        "X-Amz-Algorithm",
        "X-Amz-Credential",
        "X-Amz-Date",
        "X-Amz-Expires",
        "X-Amz-SignedHeaders",
        "X-Amz-Signature",
        "X-Amz-Security-Token",
        "X-Amz-Content-Sha256",
    ],
    &["AWSAccessKeyId", "Expires", "Signature", "X-Amz-Security-Token"],
];

/// The payload hash of a canonical request: a hex SHA-256 digest or a marker such as `UNSIGNED-PAYLOAD`.
pub(crate) struct PayloadHash(String);

impl PayloadHash {
    pub(super) fn from_body(body: &[u8]) -> Self {
        Self(sha256_hex(body))
    }

    pub(super) fn has_signed_chunks(&self) -> bool {
        SIGNED_CHUNKS.contains(&self.0.as_str())
    }
}

/// Removes the signature from the query of a presigned URL, because AWS rejects a request with two signatures. Returns
/// `None` for any other query.
pub(super) fn without_presignature(query: &str) -> Option<String> {
    let is_one_of = |pair: &str, names: &[&str]| {
        let name = pair.split('=').next().unwrap_or_default();
        names.iter().any(|known| known.eq_ignore_ascii_case(name))
    };
    let names = PRESIGNATURES.into_iter().find(|names| query.split('&').any(|pair| is_one_of(pair, &names[..1])))?;
    Some(query.split('&').filter(|pair| !is_one_of(pair, names)).collect::<Vec<_>>().join("&"))
}

/// Returns the payload hash if it is known without the body, or `None` if the body must be buffered.
pub(super) fn payload_hash(headers: &HeaderMap, service: &str) -> Result<Option<PayloadHash>, InjectionError> {
    let declared = headers.get(&CONTENT_HASH).map(HeaderValue::as_bytes).map(String::from_utf8_lossy);
    match declared.as_deref() {
        Some(value) if UNSIGNED.contains(&value) || SIGNED_CHUNKS.contains(&value) || is_hash(value) => {
            Ok(Some(PayloadHash(value.to_owned())))
        }
        // Event streams and SigV4a.
        Some(_) => Err(InjectionError::ChunkSignatures),
        None if is_s3(service) => Ok(Some(PayloadHash(UNSIGNED[0].to_owned()))),
        None => Ok(None),
    }
}

/// Signs an otherwise final head. Returns `None` if a signature header cannot be built.
pub(super) fn sign(
    head: &mut Parts,
    payload: &PayloadHash,
    keys: &AwsKeys,
    region: &str,
    service: &str,
    now: SystemTime,
) -> Option<()> {
    // `2015-08-30T12:36:00Z` without separators.
    let time: String =
        humantime::format_rfc3339_seconds(now).to_string().chars().filter(|c| !"-:".contains(*c)).collect();
    head.headers.insert(DATE, HeaderValue::from_str(&time).ok()?);

    if let Some(session) = &keys.session {
        head.headers.insert(TOKEN, encode::secret_header(b"", session).ok()?);
    }
    if is_s3(service) {
        head.headers.insert(CONTENT_HASH, HeaderValue::from_str(&payload.0).ok()?);
    }

    let scope = format!("{}/{region}/{service}/aws4_request", time.get(..8)?);
    let (request, names) = canonical_request(head, payload, is_s3(service), is_signed);
    let signature = signature(&request, &time, &scope, keys);
    let text = format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}", keys.id);
    head.headers.insert(header::AUTHORIZATION, encode::secret_header(b"", text.as_bytes()).ok()?);
    Some(())
}

fn signature(request: &str, time: &str, scope: &str, keys: &AwsKeys) -> String {
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256_hex(request.as_bytes()));
    hex::encode(&*hmac_sha256(&signing_key(keys, scope), &text))
}

/// Derives the key for a scope of the form `date/region/service/aws4_request`.
fn signing_key(keys: &AwsKeys, scope: &str) -> Zeroizing<Vec<u8>> {
    let secret = Zeroizing::new([b"AWS4", &keys.secret[..]].concat());
    scope.split('/').fold(secret, |key, part| hmac_sha256(&key, part))
}

fn hmac_sha256(key: &[u8], text: &str) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec())
}

/// Returns the canonical request, which may contain a session token, and the list of signed headers.
fn canonical_request(
    head: &Parts,
    payload: &PayloadHash,
    encode_once: bool,
    is_signed: fn(&HeaderName) -> bool,
) -> (Zeroizing<String>, String) {
    let mut names: BTreeSet<&str> =
        head.headers.keys().filter(|name| is_signed(name)).map(HeaderName::as_str).collect();
    // HTTP/2 carries the host in `:authority` instead.
    let authority = if names.contains(header::HOST.as_str()) { None } else { head.uri.authority() };
    if authority.is_some() {
        names.insert(header::HOST.as_str());
    }

    // Sign the wire form, since some characters are escaped only to fit into a `Uri`.
    let [path, query] = [head.uri.path(), head.uri.query().unwrap_or_default()].map(unescape_target);
    let path = canonical_path(&path, encode_once);
    let query = canonical_query(&query);
    let signed_headers = names.iter().copied().collect::<Vec<_>>().join(";");

    // Allocate once, because a reallocation would leave copies of the token behind. An invalid UTF-8 byte expands to
    // three.
    let headers_len: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + 3 * value.len() + 2).sum();
    let others =
        [head.method.as_str(), &path, &query, &signed_headers, &payload.0, authority.map_or("", Authority::as_str)];
    let capacity =
        headers_len + others.iter().map(|text| text.len() + 1).sum::<usize>() + header::HOST.as_str().len() + 8;
    let mut text = Zeroizing::new(String::with_capacity(capacity));
    for part in [head.method.as_str(), "\n", &path, "\n", &query, "\n"] {
        text.push_str(part);
    }

    for name in names {
        text.push_str(name);
        text.push(':');
        match authority {
            Some(authority) if name == header::HOST.as_str() => text.push_str(authority.as_str()),
            _ => push_values(head.headers.get_all(name), &mut text),
        }
        text.push('\n');
    }

    for part in ["\n", &signed_headers, "\n", &payload.0] {
        text.push_str(part);
    }

    debug_assert!(text.len() <= capacity, "canonical request outgrew its buffer");
    (text, signed_headers)
}

/// Appends a header's values separated by commas, with whitespace trimmed and collapsed.
fn push_values(values: GetAll<'_, HeaderValue>, text: &mut String) {
    for (index, value) in values.iter().enumerate() {
        if index > 0 {
            text.push(',');
        }
        for (index, word) in String::from_utf8_lossy(value.as_bytes()).split_whitespace().enumerate() {
            if index > 0 {
                text.push(' ');
            }
            text.push_str(word);
        }
    }
}

fn canonical_path(path: &str, encode_once: bool) -> String {
    const ESCAPED_IN_PATH: &AsciiSet = &encode::ESCAPED.remove(b'/');
    let mut bytes = if encode_once { percent_decode_str(path).collect() } else { path.as_bytes().to_vec() };
    // Services other than S3 merge repeated slashes before they verify.
    bytes.dedup_by(|next, previous| !encode_once && (*previous, *next) == (b'/', b'/'));
    percent_encode(&bytes, ESCAPED_IN_PATH).collect()
}

fn canonical_query(query: &str) -> String {
    let encode = |text: &str| {
        let decoded: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
        percent_encode(&decoded, encode::ESCAPED).to_string()
    };

    let params = query.split('&').filter(|param| !param.is_empty());
    let pairs = params.map(|param| param.split_once('=').unwrap_or((param, "")));
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (encode(name), encode(value))).collect();
    pairs.sort();
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

fn is_signed(name: &HeaderName) -> bool {
    name == header::HOST || name == header::CONTENT_TYPE || name == "content-md5" || name.as_str().starts_with("x-amz-")
}

fn is_s3(service: &str) -> bool {
    service == "s3" || service.starts_with("s3-") || service == "s3express"
}

fn is_hash(value: &str) -> bool {
    value.len() == 64 && value.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

#[cfg(test)]
mod tests;
