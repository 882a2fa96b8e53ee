//! The messages of an OAuth token endpoint: RFC 6749 section 5, RFC 7523 and RFC 8693.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use nova_engine::data::{GrantType, TokenEndpoint};
use nova_model::host::Authority;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{Token, TokenError};
use crate::credentials::encode::ESCAPED;
use crate::credentials::value::wiped;

/// The assumed lifetime of a token without `expires_in`, which is optional.
const DEFAULT_LIFETIME: Duration = Duration::from_mins(1);

/// The error codes of RFC 6749 and RFC 8693. Any other text could contain the assertion.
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

#[derive(Deserialize)]
struct ErrorResponse<'a> {
    error: &'a str,
}

/// Builds the request that trades `assertion`, a JWT-SVID, for an access token.
pub(crate) fn token_request(endpoint: &TokenEndpoint, assertion: &str) -> Result<Request<Bytes>, http::Error> {
    let mut parameters = grant_parameters(endpoint.grant, assertion);
    for (name, value) in [
        ("client_id", &endpoint.client_id),
        ("scope", &endpoint.scope),
        ("audience", &endpoint.audience),
        ("resource", &endpoint.resource),
    ] {
        if let Some(value) = value {
            parameters.push((name, value));
        }
    }

    let authority = match endpoint.port {
        443 => endpoint.host.to_string(),
        port => Authority::new(&endpoint.host, port).to_string(),
    };

    Request::post(endpoint.path.as_str())
        .header(header::HOST, authority)
        .header(header::USER_AGENT, "nova-supervisor")
        .header(header::ACCEPT, "application/json")
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(encode_form(&parameters))
}

/// Parses the response of a token endpoint. A refresh token is ignored.
///
/// # Errors
/// Fails unless the status is 2xx and `body` has an unexpired bearer token.
pub fn parse_token_response(status: StatusCode, body: &[u8]) -> Result<Token, TokenError> {
    if status.is_redirection() {
        return Err(TokenError::Redirect);
    }
    if !status.is_success() {
        let code = error_code(body).or(status.canonical_reason()).unwrap_or_default();
        return Err(TokenError::Rejected { status, code });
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

fn grant_parameters(grant: GrantType, assertion: &str) -> Vec<(&'static str, &str)> {
    match grant {
        // RFC 7523, section 2.2.
        GrantType::ClientCredentials => vec![
            ("grant_type", "client_credentials"),
            ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"),
            ("client_assertion", assertion),
        ],
        // draft-ietf-oauth-spiffe-client-auth, section 3.1.
        GrantType::JwtSpiffe => vec![
            ("grant_type", "client_credentials"),
            ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-spiffe"),
            ("client_assertion", assertion),
        ],
        // RFC 7523, section 2.1.
        GrantType::JwtBearer => {
            vec![("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"), ("assertion", assertion)]
        }
        // RFC 8693, section 2.1.
        GrantType::TokenExchange => vec![
            ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
            ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
            ("subject_token_type", "urn:ietf:params:oauth:token-type:jwt"),
            ("subject_token", assertion),
        ],
    }
}

fn encode_form(parameters: &[(&str, &str)]) -> Bytes {
    // Allocate for the worst case, because a reallocation would leave a copy of the assertion behind.
    let capacity = parameters.iter().map(|(name, value)| name.len() + 2 + 3 * value.len()).sum();
    let mut form = Zeroizing::new(Vec::with_capacity(capacity));

    for (name, value) in parameters {
        if !form.is_empty() {
            form.push(b'&');
        }

        form.extend_from_slice(name.as_bytes());
        form.push(b'=');
        form.extend(utf8_percent_encode(value, ESCAPED).flat_map(str::bytes));
    }

    Bytes::from_owner(form)
}

fn error_code(body: &[u8]) -> Option<&'static str> {
    let response: ErrorResponse<'_> = serde_json::from_slice(body).ok()?;
    ERROR_CODES.into_iter().find(|code| *code == response.error)
}

/// Parses `expires_in`, which some servers send as a string or with a fraction.
fn parse_seconds(value: &Value) -> Option<Duration> {
    let seconds = match value {
        Value::String(text) => text.parse().ok()?,
        number => number.as_f64()?,
    };
    Duration::try_from_secs_f64(seconds).ok()
}
