//! Short-lived tokens from a workload's identity: its JWT-SVID, or an access token or AWS keys obtained with it.
//!
//! This module does no I/O. `proxy::egress::token` fetches a token, because only a permit can dial its endpoint.

mod cache;
mod description;
mod oauth;
mod request;
mod sts;

use std::time::{Duration, SystemTime};

use http::StatusCode;
use nova_audit::{DetailCode, Reason};
use nova_identity::{JwtSvid, JwtSvidError};

pub(crate) use self::cache::{PendingFetch, SentToken, TokenCache, TokenEntry, TokenTerms};
pub use self::description::ErrorDescription;
pub use self::oauth::parse_token_response;
pub(crate) use self::request::token_request;
pub use self::sts::parse_sts_response;
use super::{CredentialValue, Redactor};

/// A shorter lifetime is an error, so that a workload cannot cause a fetch with each request.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
/// Bounds the use of a token after its issuer has stopped trusting the workload.
const MAX_LIFETIME: Duration = Duration::from_hours(1);

/// A bearer token or temporary AWS keys, which are valid in a header.
pub struct Token {
    value: CredentialValue,
    /// The time from its receipt to its expiry.
    lifetime: Duration,
}

/// The fields of an error response, as the server sent them. A missing one is empty.
#[derive(Default)]
struct ErrorResponse {
    code: String,
    description: String,
}

/// The reason a token could not be obtained. Its message never quotes a response, which may contain the
/// JWT-SVID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("tokens require SPIRE as the node's identity source")]
    NeedsSpire,
    #[error("{0}")]
    Svid(JwtSvidError),
    /// The request to the token endpoint has no response. `decision_id` identifies its audit record.
    #[error("the request to the token endpoint failed with {}; see decision {decision_id}", reason.as_str())]
    Endpoint { reason: Reason, decision_id: String },
    #[error("the token endpoint responded with a redirect, which is not followed; declare its final URL")]
    Redirect,
    /// An error response. `code` is an error code of OAuth or STS, or else the status's usual phrase.
    #[error("the token endpoint responded with {} {code}", status.as_u16())]
    Rejected { status: StatusCode, code: &'static str, description: Option<ErrorDescription> },
    #[error("the token endpoint's response is not JSON with an access_token")]
    Malformed,
    #[error("the token endpoint's response is not XML with AWS keys, a session token and their expiration")]
    MalformedKeys,
    #[error("the token is not a bearer token of up to 16 KiB of visible ASCII")]
    Unusable,
    #[error("the token has already expired; check its lifetime and the node's clock")]
    Expired,
    #[error("the request for it was cancelled")]
    Cancelled,
}

impl Token {
    /// Uses a JWT-SVID as it is.
    pub(crate) fn from_svid(svid: &JwtSvid, now: SystemTime) -> Result<Self, TokenError> {
        Self::new(&svid.token, svid.expires_at.duration_since(now).unwrap_or_default())
    }

    fn new(text: &str, lifetime: Duration) -> Result<Self, TokenError> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(TokenError::Unusable);
        }

        let value = CredentialValue::parse(text.as_bytes()).map_err(|_| TokenError::Unusable)?;
        Self::from_value(value, lifetime)
    }

    fn from_value(value: CredentialValue, lifetime: Duration) -> Result<Self, TokenError> {
        if lifetime < MIN_LIFETIME {
            return Err(TokenError::Expired);
        }

        Ok(Self { value, lifetime: lifetime.min(MAX_LIFETIME) })
    }
}

impl TokenError {
    /// Builds the error for a response whose status is not 2xx. The workload sees its code only if `known_codes` has
    /// it, because any other text could contain the assertion.
    fn from_response(
        status: StatusCode,
        response: &ErrorResponse,
        known_codes: &[&'static str],
        redactor: Redactor<'_>,
    ) -> Self {
        if status.is_redirection() {
            return Self::Redirect;
        }

        let known_code = known_codes.iter().copied().find(|code| *code == response.code);
        let code = known_code.or(status.canonical_reason()).unwrap_or_default();

        let text = match known_code {
            Some(_) => response.description.clone(),
            None => format!("{} {}", response.code, response.description),
        };
        Self::Rejected { status, code, description: ErrorDescription::new(&text, redactor) }
    }

    /// Returns the reason for the denial, whose status tells the client whether a retry can help.
    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::NeedsSpire | Self::Endpoint { reason: Reason::Ceiling, .. } => Reason::CredentialUnavailable,
            _ => Reason::TokenFetchFailed,
        }
    }

    /// Returns the detail for the audit record.
    pub(crate) fn detail(&self) -> DetailCode {
        match self {
            Self::NeedsSpire => DetailCode::CredentialNeedsSpire,
            Self::Svid(_) => DetailCode::CredentialTokenSvid,
            Self::Endpoint { reason: Reason::Ceiling, .. } => DetailCode::CredentialTokenCeiling,
            Self::Endpoint { .. } | Self::Cancelled => DetailCode::CredentialTokenEndpoint,
            Self::Redirect | Self::Rejected { .. } => DetailCode::CredentialTokenRejected,
            Self::Malformed | Self::MalformedKeys | Self::Unusable | Self::Expired => {
                DetailCode::CredentialTokenInvalid
            }
        }
    }

    /// Returns the server's own explanation, which only the operator may see.
    fn description(&self) -> Option<&ErrorDescription> {
        match self {
            Self::Rejected { description, .. } => description.as_ref(),
            _ => None,
        }
    }

    fn has_same_cause(&self, other: &Self) -> bool {
        self.detail() == other.detail() && self.description() == other.description()
    }

    /// Describes the error for the log and for `ready`.
    fn operator_message(&self) -> String {
        let explanation = match self {
            Self::Rejected { description: Some(description), .. } => description.as_str(),
            Self::Endpoint { reason: Reason::UpstreamIdentity, .. } => "for a private CA, set token.endpoint.ca",
            Self::Endpoint { reason: Reason::AddressForbidden, .. } => {
                "for a private address, set token.endpoint.addresses"
            }
            _ => return self.to_string(),
        };

        format!("{self}: {explanation}")
    }

    /// Describes the error to a workload, without revealing the node's configuration or network.
    pub(crate) fn guest_message(&self) -> String {
        match self {
            Self::Svid(_) => "SPIRE did not provide the workload's JWT-SVID".to_owned(),
            Self::Endpoint { decision_id, .. } => {
                format!("the request to the token endpoint failed; see decision {decision_id}")
            }
            other => other.to_string(),
        }
    }
}

impl From<JwtSvidError> for TokenError {
    fn from(error: JwtSvidError) -> Self {
        match error {
            JwtSvidError::Unsupported => Self::NeedsSpire,
            other => Self::Svid(other),
        }
    }
}

#[cfg(test)]
mod tests;
