//! Vault HTTP client, and classification of its responses.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use nova_supervisor_config::VaultConfig;
use serde::Deserialize;

use crate::credentials::value::{CredentialValue, InvalidCredentialError, StoredSecret};
use crate::net::http_client::{FetchError, FetchLimits, FetchResponse, RemoteService};

/// The body limit fits the largest value plus its metadata.
const FETCH_LIMITS: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(5),
    response_timeout: Duration::from_secs(5),
    max_body_bytes: 256 * 1024,
};
/// Token self-lookup, which Vault's `default` policy allows.
const LOOKUP_SELF_PATH: &str = "auth/token/lookup-self";
/// Maximum number of characters quoted from an error response.
const MAX_ERROR_CHARS: usize = 200;

pub(super) enum VaultError {
    /// The store is unavailable. Cached values remain usable.
    Unavailable(String),
    /// The supervisor's token is no longer valid. Cached values remain usable.
    InvalidToken,
    /// The secret does not exist, or access to it is denied.
    Rejected(String),
    /// The secret exists but its value is invalid.
    InvalidValue(InvalidCredentialError),
}

pub(super) struct VaultClient(RemoteService);

/// The relevant part of a KV version 2 read response.
#[derive(Deserialize)]
struct ReadResponse {
    data: SecretVersion,
}

#[derive(Deserialize)]
struct SecretVersion {
    data: StoredSecret,
}

#[derive(Deserialize)]
pub(super) struct ErrorResponse {
    errors: Option<Vec<String>>,
    /// Present instead of `errors` in the 404 response for a deleted secret.
    lease_id: Option<String>,
}

impl VaultClient {
    pub(super) fn new(config: &VaultConfig) -> Self {
        // Always verify the UID of a Unix socket's server, since it receives our token.
        let uid = config.uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
        Self(RemoteService {
            url: config.url.clone(),
            ca: config.ca.clone(),
            client: None,
            guard: None,
            uid: Some(uid),
        })
    }

    /// Returns the store's origin, which is also the audience of JWT-SVIDs presented to it.
    pub(super) fn address(&self) -> String {
        self.0.origin()
    }

    pub(super) async fn read(&self, path: &str, token: Option<&HeaderValue>) -> Result<CredentialValue, VaultError> {
        let response = self.send(Method::GET, path, token, Bytes::new()).await?;
        if response.status == StatusCode::OK {
            return parse_secret(&response.body);
        }

        // A proxy's error page says nothing about the secret. A truncated body may be the store's, and a deletion must
        // not depend on the size of the secret's metadata.
        let is_from_proxy = !response.is_truncated && ErrorResponse::parse(&response.body).is_none();
        if is_unavailable(response.status) || is_from_proxy {
            return Err(self.unavailable(response.status));
        }

        match response.status {
            StatusCode::NOT_FOUND => {
                let remedy = "write the value there, or correct [credentials] path";
                Err(VaultError::Rejected(format!("{path} does not exist in the store: {remedy}")))
            }
            StatusCode::FORBIDDEN if self.is_token_invalid(token, &response).await => Err(VaultError::InvalidToken),
            StatusCode::FORBIDDEN => {
                let remedy = "grant the read capability in the policy of the supervisor's token";
                Err(VaultError::Rejected(format!("permission denied for {path}: {remedy}")))
            }
            status => {
                let remedy = "check that it is a KV version 2 path";
                Err(VaultError::Rejected(format!("reading {path} returned {status}: {remedy}")))
            }
        }
    }

    /// Sends one request and returns the response, whatever its status, unless it exceeds the size limit.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        token: Option<&HeaderValue>,
        body: Bytes,
    ) -> Result<FetchResponse, VaultError> {
        let unavailable = |message: String| VaultError::Unavailable(format!("{}: {message}", self.address()));
        let request = Request::builder().method(method).uri(format!("/v1/{path}")).body(body);
        let mut request = request.map_err(|error| unavailable(error.to_string()))?;

        // Vault Agent and Vault Proxy can require this header as protection against request forgery.
        request.headers_mut().insert("x-vault-request", HeaderValue::from_static("true"));
        if let Some(token) = token {
            request.headers_mut().insert("x-vault-token", token.clone());
        }

        self.0.send(request, FETCH_LIMITS).await.map_err(|error| match error {
            // Not an outage: the writer of one oversized secret must not be able to block other secrets.
            FetchError::TooLarge(_) => VaultError::InvalidValue(InvalidCredentialError::TooLong),
            error => unavailable(error.to_string()),
        })
    }

    /// Builds the error for a response that says nothing about the requested secret.
    pub(super) fn unavailable(&self, status: StatusCode) -> VaultError {
        let remedy = match status {
            StatusCode::SERVICE_UNAVAILABLE => ": unseal it, or wait until it has started",
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                ", but not in Vault's format: check any proxy in front of it"
            }
            _ if status.is_redirection() => ": redirects are not followed, so configure the final address",
            _ => "",
        };
        VaultError::Unavailable(format!("{} returned {status}{remedy}", self.address()))
    }

    /// Returns whether a 403 is due to an expired token. If a follow-up request fails, the 403 counts as a revocation.
    async fn is_token_invalid(&self, token: Option<&HeaderValue>, response: &FetchResponse) -> bool {
        if token.is_none() || ErrorResponse::is_invalid_token(response) {
            return token.is_some();
        }

        let denial = async |token| {
            let response = self.send(Method::GET, LOOKUP_SELF_PATH, token, Bytes::new()).await.ok()?;
            (response.status == StatusCode::FORBIDDEN && ErrorResponse::parse(&response.body).is_some())
                .then_some(response)
        };

        // Vault distinguishes an invalid token from one that lacks permission, but OpenBao does not. Probing with a
        // bogus token reveals which behavior applies.
        let bogus = HeaderValue::from_static("none");
        denial(token).await.is_some()
            && denial(Some(&bogus)).await.is_some_and(|response| !ErrorResponse::is_invalid_token(&response))
    }
}

impl ErrorResponse {
    /// Parses an error body. Returns `None` if it did not come from Vault.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let parsed: Self = serde_json::from_slice(body).ok()?;
        (parsed.errors.is_some() || parsed.lease_id.is_some()).then_some(parsed)
    }

    fn is_invalid_token(response: &FetchResponse) -> bool {
        Self::parse(&response.body)
            .is_some_and(|parsed| parsed.errors().iter().any(|error| error.contains("invalid token")))
    }

    fn errors(&self) -> &[String] {
        self.errors.as_deref().unwrap_or_default()
    }

    /// Returns the errors as one truncated line, or `None` if they are empty or quote any part of `jwt`.
    pub(super) fn redacted_message(&self, jwt: &str) -> Option<String> {
        let message = self.errors().join("; ");
        let words = message.split(|c: char| c.is_whitespace() || c.is_control());
        let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        let quotes_jwt = jwt.split('.').any(|part| !part.is_empty() && line.contains(part));
        (!line.is_empty() && !quotes_jwt).then(|| line.chars().take(MAX_ERROR_CHARS).collect())
    }
}

/// Returns whether `status` reflects the state of the store rather than the requested secret.
fn is_unavailable(status: StatusCode) -> bool {
    let is_transient =
        [StatusCode::REQUEST_TIMEOUT, StatusCode::PRECONDITION_FAILED, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    is_transient || !status.is_client_error()
}

fn parse_secret(body: &[u8]) -> Result<CredentialValue, VaultError> {
    // Discard the parse error, which may quote the input.
    let secret: ReadResponse =
        serde_json::from_slice(body).map_err(|_| VaultError::InvalidValue(InvalidCredentialError::MissingField))?;
    CredentialValue::from_stored(secret.data.data).map_err(VaultError::InvalidValue)
}

#[cfg(test)]
mod tests {
    use super::super::fake;
    use super::*;

    fn parse_fields(fields: &str) -> Result<CredentialValue, String> {
        let response =
            format!("{{\"lease_id\": \"\", \"data\": {{\"data\": {fields}, \"metadata\": {{\"version\": 2}}}}}}");
        parse_secret(response.as_bytes()).map_err(|error| match error {
            VaultError::InvalidValue(error) => error.to_string(),
            _ => "unexpected error".to_owned(),
        })
    }

    #[test]
    fn parses_secret_without_quoting_it() {
        let text = parse_fields(r#"{"value": "s3\"cr3t", "owner": "team"}"#).unwrap();
        assert_eq!(text.text(), Some(&b"s3\"cr3t"[..]));

        let keys = parse_fields(r#"{"access_key_id": "a", "secret_access_key": "b", "session_token": "c"}"#).unwrap();
        assert!(keys.text().is_none() && keys.keys().is_some_and(|keys| keys.id == "a" && keys.session.is_some()));

        for (fields, expected) in [
            ("null", "no string field"),
            (r#"{"password": "hunter2"}"#, "no string field"),
            (r#"{"value": 12345}"#, "no string field"),
            (r#"{"value": {"a": "hunter2"}}"#, "no string field"),
            (r#"{"access_key_id": "hunter2"}"#, "no string field"),
            (r#"{"value": ""}"#, "empty"),
            (r#"{"value": "hunter2\r\nX-Evil: 1"}"#, "control character"),
            (r#"{"access_key_id": "a", "secret_access_key": "hunter2\n"}"#, "control character"),
        ] {
            let message = parse_fields(fields).err().unwrap_or_default();
            assert!(message.contains(expected), "{fields}: {message}");
            assert!(!message.contains("hunter2") && !message.contains("12345"), "{message}");
        }
    }

    #[tokio::test]
    async fn treats_proxy_errors_as_outage() {
        let (_dir, config) = fake::serve(|path| {
            Some(match path {
                "/v1/never" => (404, r#"{"errors":[]}"#),
                "/v1/deleted" => (404, r#"{"lease_id":"","data":{"data":null,"metadata":{"version":1}}}"#),
                "/v1/denied" => (403, r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#),
                "/v1/walled" => (403, "<html>blocked</html>"),
                "/v1/unrouted" => (404, r#"{"message":"no route","request_id":"1"}"#),
                _ => (404, ""),
            })
        });

        let client = VaultClient::new(&config);
        for (path, is_rejected) in [
            ("never", true),
            ("deleted", true),
            ("denied", true),
            ("walled", false),
            ("unrouted", false),
            ("lost", false),
        ] {
            let error = client.read(path, None).await.err();
            assert_eq!(matches!(error, Some(VaultError::Rejected(_))), is_rejected, "{path}");
            assert_eq!(matches!(error, Some(VaultError::Unavailable(_))), !is_rejected, "{path}");
        }
    }

    #[tokio::test]
    async fn deletion_counts_whatever_the_metadata_size() {
        let (_dir, config) = fake::serve(|path| {
            let metadata = "x".repeat(path.strip_prefix("/v1/")?.parse().ok()?);
            Some((404, format!(r#"{{"lease_id":"","data":{{"data":null,"metadata":"{metadata}"}}}}"#).leak()))
        });
        for size in ["72000", "1000000"] {
            assert!(matches!(VaultClient::new(&config).read(size, None).await, Err(VaultError::Rejected(_))), "{size}");
        }
    }

    #[tokio::test]
    async fn denial_counts_when_token_lookup_fails() {
        const DENIED: &str = r#"{"errors":["permission denied"]}"#;
        let (_dir, config) = fake::serve(|path| {
            // No HTTP status has five digits, so the request fails.
            Some(if path.ends_with(LOOKUP_SELF_PATH) { (10_000, "") } else { (403, DENIED) })
        });
        let outcome = VaultClient::new(&config).read("secret", Some(&HeaderValue::from_static("token"))).await;
        assert!(matches!(outcome, Err(VaultError::Rejected(_))));
    }

    #[test]
    fn redacts_and_truncates_error_message() {
        let message = |errors: &[&str]| {
            let body = serde_json::json!({"errors": errors}).to_string();
            ErrorResponse::parse(body.as_bytes()).unwrap().redacted_message("aGVhZA.Y2xhaW1z.c2lnbmVk")
        };

        let nbf_error = "error validating token: invalid not before (nbf) claim";
        assert_eq!(message(&[nbf_error]).as_deref(), Some(nbf_error));

        let multi_line = message(&["1 error occurred:\n\t* denied\n\n", "b"]);
        assert_eq!(multi_line.as_deref(), Some("1 error occurred: * denied ; b"));
        assert_eq!(message(&["bad signature c2lnbmVk"]), None);
        assert_eq!(message(&[]), None);
        assert_eq!(message(&["x".repeat(5000).as_str()]).map(|line| line.len()), Some(MAX_ERROR_CHARS));
    }

    #[test]
    fn classifies_outage_statuses() {
        let is_outage = |status| is_unavailable(StatusCode::from_u16(status).unwrap());
        assert_eq!([307, 408, 412, 429, 500, 503].map(is_outage), [true; 6]);
        assert_eq!([400, 405].map(is_outage), [false; 2]);
    }
}
