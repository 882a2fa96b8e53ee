//! As whom the store is asked. A token lives for a while; when half of it is over, one from a file is renewed, and one for a JWT-SVID is
//! replaced by a new login.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode};
use nova_daemon::causes;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::question::{VaultError, ErrorResponse, VaultClient};
use crate::config::VaultLogin;
use crate::credentials::fill::secret_header;
use crate::credentials::value::wiped;
use crate::identity::{IdentitySource, read_secret};

/// Renewing a token more often would only keep the store busy.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct VaultSession {
    login: VaultLogin,
    identity: Arc<dyn IdentitySource>,
    token: Option<Token>,
}

struct Token {
    value: HeaderValue,
    /// When to renew it; `None`: never.
    renew_at: Option<Instant>,
}

#[derive(Serialize)]
struct LoginRequest<'a> {
    role: &'a str,
    jwt: &'a str,
}

/// What the store answers to a login or a renewal.
#[derive(Deserialize)]
struct AuthResponse {
    auth: Auth,
}

#[derive(Deserialize)]
struct Auth {
    #[serde(deserialize_with = "wiped")]
    client_token: Zeroizing<String>,
    /// In seconds; 0: it has no end.
    lease_duration: u64,
}

impl VaultSession {
    pub(super) fn new(login: VaultLogin, identity: Arc<dyn IdentitySource>) -> Self {
        Self { login, identity, token: None }
    }

    /// What goes with each question.
    pub(super) fn token(&self) -> Option<&HeaderValue> {
        self.token.as_ref().map(|token| &token.value)
    }

    /// When [`Session::refresh`] has something to do.
    pub(super) fn next_renewal(&self) -> Option<Instant> {
        self.token.as_ref()?.renew_at
    }

    /// The store does not know the token any more.
    pub(super) fn clear_token(&mut self) {
        self.token = None;
    }

    /// Sees to it that there is a token, and that it lives on.
    pub(super) async fn refresh(&mut self, client: &VaultClient) -> Result<(), VaultError> {
        let next = match &self.login {
            VaultLogin::Socket => return Ok(()),
            VaultLogin::Token(file) => self.token_from_file(client, file).await,
            VaultLogin::Svid { mount, role } => self.login_with_svid(client, mount, role).await,
        };
        self.token = next?.or(self.token.take());
        Ok(())
    }

    /// The token of the file, if it is another one or was renewed.
    async fn token_from_file(&self, client: &VaultClient, file: &Path) -> Result<Option<Token>, VaultError> {
        let value = read_secret(file).map_err(|error| VaultError::Unavailable(causes::format_error_chain(&error)))?;
        let invalid = || VaultError::Unavailable(format!("{} holds no token: write it alone into the file", file.display()));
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
            // It has no end, may not renew itself, or does not count: the next question will tell.
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN => None,
            status => return Err(client.unavailable(status)),
        };
        Ok(Some(Token { value, renew_at }))
    }

    /// A new token, if there is none or half of its time is over.
    async fn login_with_svid(&self, client: &VaultClient, mount: &str, role: &str) -> Result<Option<Token>, VaultError> {
        if self.token.is_some() && !self.is_due() {
            return Ok(None);
        }
        let audience = client.address();
        let svid = self.identity.fetch_own_token(&audience).await.map_err(VaultError::Unavailable)?;
        let login = LoginRequest { role, jwt: &svid };
        let login = serde_json::to_vec(&login).map(Zeroizing::new).map_err(|error| VaultError::Unavailable(error.to_string()))?;
        let path = format!("auth/{mount}/login");
        let response = client.send(Method::POST, &path, None, Bytes::from_owner(login)).await?;
        if response.status.is_client_error() {
            let remedy =
                format!("see that role {role:?} exists there, with bound_audiences {audience:?} and our SPIFFE ID");
            let detail = ErrorResponse::parse(&response.body).and_then(|parsed| parsed.redacted_message(&svid));
            let detail = detail.map(|detail| format!(" ({detail})")).unwrap_or_default();
            return Err(VaultError::Unavailable(format!("{path} answered {}{detail}: {remedy}", response.status)));
        }
        let auth = parse_auth(&response.body).ok_or_else(|| client.unavailable(response.status))?;
        let value = secret_header(b"", auth.client_token.as_bytes()).map_err(|_| client.unavailable(response.status))?;
        Ok(Some(Token { value, renew_at: renewal_time(auth.lease_duration) }))
    }

    fn is_due(&self) -> bool {
        self.next_renewal().is_some_and(|at| at <= Instant::now())
    }
}

fn parse_auth(body: &[u8]) -> Option<Auth> {
    serde_json::from_slice::<AuthResponse>(body).ok().map(|response| response.auth)
}

/// When half of so many seconds is over.
fn renewal_time(seconds: u64) -> Option<Instant> {
    let half = Duration::from_secs(seconds) / 2;
    Instant::now().checked_add(half.max(MIN_RENEWAL_INTERVAL)).filter(|_| seconds > 0)
}
