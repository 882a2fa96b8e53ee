//! Vault authentication. Halfway through its TTL, a token from a file is renewed, and a token obtained with a JWT-SVID
//! is replaced by logging in again.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode};
use nova_daemon::error_chain;
use nova_identity::{IdentitySource, read_secret};
use nova_supervisor_config::VaultLogin;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::client::{ErrorResponse, VaultClient, VaultError};
use crate::credentials::encode::secret_header;
use crate::credentials::value::wiped;

/// Renewing more often would only load the store.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct VaultSession {
    login: VaultLogin,
    identity: Arc<dyn IdentitySource>,
    token: Option<Token>,
}

struct Token {
    value: HeaderValue,
    /// When to renew the token, or `None` for never.
    renew_at: Option<Instant>,
}

#[derive(Serialize)]
struct LoginRequest<'a> {
    role: &'a str,
    jwt: &'a str,
}

/// The response to a login or renewal.
#[derive(Deserialize)]
struct AuthResponse {
    auth: Auth,
}

#[derive(Deserialize)]
struct Auth {
    #[serde(deserialize_with = "wiped")]
    client_token: Zeroizing<String>,
    /// TTL in seconds, or 0 if the token does not expire.
    lease_duration: u64,
}

impl VaultSession {
    pub(super) fn new(login: VaultLogin, identity: Arc<dyn IdentitySource>) -> Self {
        Self { login, identity, token: None }
    }

    /// Returns the `X-Vault-Token` header value.
    pub(super) fn token(&self) -> Option<&HeaderValue> {
        self.token.as_ref().map(|token| &token.value)
    }

    pub(super) fn next_renewal(&self) -> Option<Instant> {
        self.token.as_ref()?.renew_at
    }

    /// Discards a token that the store has rejected.
    pub(super) fn clear_token(&mut self) {
        self.token = None;
    }

    /// Obtains or renews the token if necessary.
    pub(super) async fn refresh(&mut self, client: &VaultClient) -> Result<(), VaultError> {
        let next = match &self.login {
            VaultLogin::Socket => return Ok(()),
            VaultLogin::Token(file) => self.token_from_file(client, file).await,
            VaultLogin::Svid { mount, role } => self.login_with_svid(client, mount, role).await,
        };
        self.token = next?.or(self.token.take());
        Ok(())
    }

    /// Reads and renews the token in `file`. Returns `None` if it is unchanged and not due for renewal.
    async fn token_from_file(&self, client: &VaultClient, file: &Path) -> Result<Option<Token>, VaultError> {
        let value =
            read_secret(file).map_err(|error| VaultError::Unavailable(error_chain::format_error_chain(&error)))?;
        let invalid = || {
            let remedy = "write only the token to the file";
            VaultError::Unavailable(format!("{} does not contain a valid token: {remedy}", file.display()))
        };

        let value = secret_header(b"", value.trim_ascii()).map_err(|_| invalid())?;
        if value.is_empty() {
            return Err(invalid());
        }
        if self.token() == Some(&value) && !self.is_due() {
            return Ok(None);
        }

        let body = Bytes::from_static(b"{}");
        let response = client.send(Method::POST, "auth/token/renew-self", Some(&value), body).await?;
        let renew_at = match response.status {
            StatusCode::OK => parse_auth(&response.body).and_then(|auth| renewal_time(auth.lease_duration)),
            // The token does not expire, is not renewable, or is invalid. The next read reveals whether it works.
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN => None,
            status => return Err(client.unavailable(status)),
        };
        Ok(Some(Token { value, renew_at }))
    }

    /// Logs in with a JWT-SVID. Returns `None` if the current token is not due for renewal.
    async fn login_with_svid(
        &self,
        client: &VaultClient,
        mount: &str,
        role: &str,
    ) -> Result<Option<Token>, VaultError> {
        if self.token.is_some() && !self.is_due() {
            return Ok(None);
        }

        let audience = client.address();
        let svid = self.identity.fetch_own_token(&audience).await;
        let svid = svid.map_err(|error| VaultError::Unavailable(error.to_string()))?;
        let login = LoginRequest { role, jwt: &svid };
        let login = serde_json::to_vec(&login)
            .map(Zeroizing::new)
            .map_err(|error| VaultError::Unavailable(error.to_string()))?;
        let path = format!("auth/{mount}/login");
        let response = client.send(Method::POST, &path, None, Bytes::from_owner(login)).await?;

        if response.status.is_client_error() {
            let remedy = format!(
                "check that role {role:?} exists there, with bound_audiences {audience:?} and the \
                     supervisor's SPIFFE ID"
            );
            let detail = ErrorResponse::parse(&response.body).and_then(|parsed| parsed.redacted_message(&svid));
            let detail = detail.map(|detail| format!(" ({detail})")).unwrap_or_default();
            return Err(VaultError::Unavailable(format!("{path} returned {}{detail}: {remedy}", response.status)));
        }

        let auth = parse_auth(&response.body).ok_or_else(|| client.unavailable(response.status))?;
        let value =
            secret_header(b"", auth.client_token.as_bytes()).map_err(|_| client.unavailable(response.status))?;
        Ok(Some(Token { value, renew_at: renewal_time(auth.lease_duration) }))
    }

    fn is_due(&self) -> bool {
        self.next_renewal().is_some_and(|at| at <= Instant::now())
    }
}

fn parse_auth(body: &[u8]) -> Option<Auth> {
    serde_json::from_slice::<AuthResponse>(body).ok().map(|response| response.auth)
}

/// Returns the midpoint of a TTL of `seconds`, or `None` if it is unlimited.
fn renewal_time(seconds: u64) -> Option<Instant> {
    if seconds == 0 {
        return None;
    }

    let half = Duration::from_secs(seconds) / 2;
    Instant::now().checked_add(half.max(MIN_RENEWAL_INTERVAL))
}
