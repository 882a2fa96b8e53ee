//! Token verification errors, as a closed set for the audit record. The client learns only that its token is invalid.

use jsonwebtoken::errors::{Error, ErrorKind};
use nova_audit::DetailCode;

/// The reason a token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenError {
    /// There are multiple `Authorization` headers, and the app might read a different one.
    Repeated,
    Oversized,
    /// The token is not three base64url parts, or its JSON is invalid.
    Malformed,
    /// The header lists critical extensions (`crit`).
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
    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::Repeated => DetailCode::TokenRepeated,
            Self::Oversized => DetailCode::TokenOversized,
            Self::Malformed => DetailCode::TokenMalformed,
            Self::Critical => DetailCode::TokenCrit,
            Self::Issuer => DetailCode::TokenIssuer,
            Self::Algorithm => DetailCode::TokenAlgorithm,
            Self::UnknownKey => DetailCode::TokenUnknownKey,
            Self::KeysUnavailable => DetailCode::TokenKeysUnavailable,
            Self::Signature => DetailCode::TokenSignature,
            Self::Audience => DetailCode::TokenAudience,
            Self::Expired => DetailCode::TokenExpired,
            Self::NotYetValid => DetailCode::TokenNotYetValid,
            Self::Claims => DetailCode::TokenClaims,
        }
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
