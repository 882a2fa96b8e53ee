//! Token verification errors, as a closed set for the audit record. The client learns only that its token is invalid.

use jsonwebtoken::errors::{Error, ErrorKind};

/// The reason a token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", prefix = "token_")]
pub enum TokenError {
    /// There are multiple `Authorization` headers, and the app might read a different one.
    Repeated,
    Oversized,
    /// The token is not three base64url parts, or its JSON is invalid.
    Malformed,
    /// The header lists critical extensions (`crit`).
    #[strum(serialize = "crit")]
    Critical,
    /// The issuer is not configured.
    Issuer,
    /// The algorithm is not allowed for this issuer. `none` and HMAC are never accepted.
    Algorithm,
    /// The issuer has no matching key.
    UnknownKey,
    /// The issuer's keys are unavailable or stale, so the token cannot be verified.
    KeysUnavailable,
    Signature,
    /// `aud` is missing or does not match.
    Audience,
    /// `exp` is in the past.
    Expired,
    /// `nbf` is in the future.
    NotYetValid,
    /// A required claim is missing or malformed.
    Claims,
}

impl TokenError {
    /// Returns the label used as the audit record's detail.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl From<Error> for TokenError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::ExpiredSignature => Self::Expired,
            ErrorKind::ImmatureSignature => Self::NotYetValid,
            ErrorKind::InvalidAudience => Self::Audience,
            ErrorKind::InvalidIssuer => Self::Issuer,
            ErrorKind::InvalidSignature => Self::Signature,
            ErrorKind::InvalidAlgorithm | ErrorKind::UnsupportedAlgorithm | ErrorKind::MissingAlgorithm => {
                Self::Algorithm
            }
            ErrorKind::MissingRequiredClaim(claim) if claim == "aud" => Self::Audience,
            ErrorKind::InvalidClaimFormat(claim) if claim == "aud" => Self::Audience,
            ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidClaimFormat(_) => Self::Claims,
            ErrorKind::InvalidToken | ErrorKind::Base64(_) | ErrorKind::Json(_) | ErrorKind::Utf8(_) => Self::Malformed,
            _ => Self::Signature,
        }
    }
}
