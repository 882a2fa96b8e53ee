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

use super::{ErrorResponse, Token, TokenError};
use crate::credentials::Redactor;
use crate::credentials::encode::ESCAPED;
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
