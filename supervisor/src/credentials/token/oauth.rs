//! The responses of an OAuth token endpoint: RFC 6749 section 5, and RFC 8693.

use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{ErrorResponse, Token, TokenError};
use crate::credentials::Redactor;
use crate::credentials::value::wiped;

/// The assumed lifetime of a token without `expires_in`, which is optional.
const DEFAULT_LIFETIME: Duration = Duration::from_mins(1);

/// The error codes of RFC 6749 and RFC 8693.
const ERROR_CODES: [&str; 10] = [
    "access_denied",
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_scope",
    "invalid_target",
    "server_error",
    "temporarily_unavailable",
    "unauthorized_client",
    "unsupported_grant_type",
];

#[derive(Deserialize)]
struct TokenResponse {
    #[serde(deserialize_with = "wiped")]
    access_token: Zeroizing<String>,
    token_type: Option<String>,
    expires_in: Option<Value>,
}

/// Parses the response of a token endpoint. A refresh token is ignored.
///
/// # Errors
/// Fails unless the status is 2xx and `body` has an unexpired bearer token.
pub fn parse_token_response(status: StatusCode, body: &[u8], redactor: Redactor<'_>) -> Result<Token, TokenError> {
    if !status.is_success() {
        return Err(TokenError::from_response(status, &parse_error(body), &ERROR_CODES, redactor));
    }

    // Discard the error, which may quote the input.
    let response: TokenResponse = serde_json::from_slice(body).map_err(|_| TokenError::Malformed)?;
    if response.token_type.is_some_and(|kind| !kind.eq_ignore_ascii_case("bearer")) {
        return Err(TokenError::Unusable);
    }

    let lifetime = match &response.expires_in {
        Some(seconds) => parse_seconds(seconds).ok_or(TokenError::Malformed)?,
        None => DEFAULT_LIFETIME,
    };
    Token::new(&response.access_token, lifetime)
}

/// Parses an error response (RFC 6749, section 5.2), and ignores a field of another type.
fn parse_error(body: &[u8]) -> ErrorResponse {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    let field = |name: &str| response[name].as_str().unwrap_or_default().to_owned();
    ErrorResponse { code: field("error"), description: field("error_description") }
}

/// Parses `expires_in`, which some servers send as a string or with a fraction.
fn parse_seconds(value: &Value) -> Option<Duration> {
    let seconds = match value {
        Value::String(text) => text.parse().ok()?,
        number => number.as_f64()?,
    };
    Duration::try_from_secs_f64(seconds).ok()
}
