//! Maps rustls and I/O errors to a closed set of handshake failures for the audit record.

use std::io;
use std::sync::Arc;

use nova_audit::{DetailCode, Reason};
use nova_identity::{IdentifyError, LeafError};
use nova_proto::ids::SpiffeId;
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use super::validity;

/// The reason a TLS handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{}", self.as_str())]
pub enum HandshakeError {
    /// The client sent no certificate.
    NoClientCert,
    /// The peer's certificate was not issued by a trusted CA.
    UnknownIssuer,
    /// The peer's certificate was issued by a trusted CA but is not acceptable for this use.
    PeerUntrusted,
    /// A certificate in the peer's chain has expired.
    PeerExpired,
    /// A certificate in the peer's chain is not valid yet.
    PeerNotYetValid,
    /// A certificate in the peer's chain has been revoked.
    PeerRevoked,
    /// The CRL covering the peer's certificate is stale or was not issued by its CA.
    RevocationUnknown,
    /// The peer's certificate has no SPIFFE ID, several, or one that is not canonical.
    BadSan,
    /// An external CA issued an ID in our own trust domain.
    OwnDomainFromForeignCa,
    /// The peer presented a CA certificate as its leaf.
    CaAsLeaf,
    /// The keyUsage extension does not permit this use.
    KeyUsage,
    /// The extendedKeyUsage extension does not permit this use.
    ExtendedKeyUsage,
    /// A CA's name or path length constraint is violated or malformed.
    CaConstraint,
    /// The server's identity is not the expected one.
    WrongIdentity,
    /// The peer rejected our certificate.
    RejectedByPeer,
    /// The peer rejected our certificate as expired or not valid yet. TLS has one alert for both.
    RejectedValidity,
    /// The peer sent `access_denied`, which rustls also does if it has no certificate of its own.
    Refused,
    /// There is no valid SVID to present.
    NoSvid,
    Protocol,
    Timeout,
    /// The peer closed the connection.
    Closed,
}

impl HandshakeError {
    /// Returns the label used in audit records and metrics.
    pub fn as_str(self) -> &'static str {
        self.detail().as_str()
    }

    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::NoClientCert => DetailCode::NoClientCert,
            Self::UnknownIssuer => DetailCode::UnknownIssuer,
            Self::PeerUntrusted => DetailCode::PeerUntrusted,
            Self::PeerExpired => DetailCode::PeerExpired,
            Self::PeerNotYetValid => DetailCode::PeerNotYetValid,
            Self::PeerRevoked => DetailCode::PeerRevoked,
            Self::RevocationUnknown => DetailCode::RevocationUnknown,
            Self::BadSan => DetailCode::BadSan,
            Self::OwnDomainFromForeignCa => DetailCode::OwnDomainFromForeignCa,
            Self::CaAsLeaf => DetailCode::CaAsLeaf,
            Self::KeyUsage => DetailCode::KeyUsage,
            Self::ExtendedKeyUsage => DetailCode::ExtendedKeyUsage,
            Self::CaConstraint => DetailCode::CaConstraint,
            Self::WrongIdentity => DetailCode::WrongIdentity,
            Self::RejectedByPeer => DetailCode::RefusedByPeer,
            Self::RejectedValidity => DetailCode::RefusedValidity,
            Self::Refused => DetailCode::RefusedHandshake,
            Self::NoSvid => DetailCode::NoSvid,
            Self::Protocol => DetailCode::Protocol,
            Self::Timeout => DetailCode::Timeout,
            Self::Closed => DetailCode::Closed,
        }
    }

    /// Returns the audit reason for an inbound connection that failed this way.
    ///
    /// Outbound connections report certificate errors as [`Reason::UpstreamIdentity`] instead.
    pub fn reason(self) -> Reason {
        match self {
            Self::NoClientCert => Reason::NoClientCert,
            Self::PeerExpired | Self::PeerNotYetValid => Reason::PeerExpired,
            Self::PeerRevoked => Reason::PeerRevoked,
            Self::Timeout => Reason::HandshakeTimeout,
            Self::RejectedByPeer
            | Self::RejectedValidity
            | Self::Refused
            | Self::NoSvid
            | Self::Protocol
            | Self::Closed => Reason::HandshakeFailed,
            Self::UnknownIssuer
            | Self::PeerUntrusted
            | Self::RevocationUnknown
            | Self::BadSan
            | Self::OwnDomainFromForeignCa
            | Self::CaAsLeaf
            | Self::KeyUsage
            | Self::ExtendedKeyUsage
            | Self::CaConstraint
            | Self::WrongIdentity => Reason::PeerUntrusted,
        }
    }

    /// Returns whether the peer ended the handshake with an alert that may concern our certificate.
    fn is_rejection(self) -> bool {
        matches!(self, Self::RejectedByPeer | Self::RejectedValidity | Self::Refused)
    }

    /// Classifies an I/O error from a tokio-rustls handshake.
    pub fn from_io(error: &io::Error) -> Self {
        if let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            return Self::from(tls);
        }
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Timeout,
            io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => Self::Protocol,
            _ => Self::Closed,
        }
    }
}

impl From<&Error> for HandshakeError {
    fn from(error: &Error) -> Self {
        match error {
            Error::NoCertificatesPresented => Self::NoClientCert,
            Error::InvalidCertificate(error) => from_certificate_error(error),
            Error::AlertReceived(alert) => from_alert(*alert),
            // The message rustls uses when the resolver returns no certificate. A test pins the wording.
            Error::General(text) if text == "no server certificate chain resolved" => Self::NoSvid,
            _ => Self::Protocol,
        }
    }
}

impl From<&IdentifyError> for HandshakeError {
    fn from(error: &IdentifyError) -> Self {
        match error {
            IdentifyError::Leaf(LeafError::IsCa) => Self::CaAsLeaf,
            IdentifyError::Leaf(LeafError::KeyUsage(_)) => Self::KeyUsage,
            IdentifyError::Leaf(LeafError::UriNames(_) | LeafError::NotSpiffe(_)) => Self::BadSan,
            IdentifyError::UnknownIssuer(_) => Self::UnknownIssuer,
            IdentifyError::OwnDomainFromForeignCa { .. } => Self::OwnDomainFromForeignCa,
            IdentifyError::Expired(_) => Self::PeerExpired,
            IdentifyError::NotYetValid(_) => Self::PeerNotYetValid,
            IdentifyError::Revoked => Self::PeerRevoked,
            IdentifyError::RevocationUnknown(_) => Self::RevocationUnknown,
            IdentifyError::Purpose => Self::ExtendedKeyUsage,
            IdentifyError::Chain(
                webpki::Error::NameConstraintViolation
                | webpki::Error::MalformedNameConstraint
                | webpki::Error::PathLenConstraintViolated,
            ) => Self::CaConstraint,
            IdentifyError::Leaf(LeafError::Malformed(_))
            | IdentifyError::TooManyIntermediates(_)
            | IdentifyError::Chain(_) => Self::PeerUntrusted,
        }
    }
}

/// Changes the kind of a read error if the server has rejected our certificate, which in TLS 1.3 it does after the
/// handshake. h2 keeps only the kind and the text of an I/O error.
pub(crate) fn mark_certificate_rejection(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(alert) if HandshakeError::from(alert).is_rejection() => {
            io::Error::new(io::ErrorKind::PermissionDenied, alert.clone())
        }
        _ => error,
    }
}

/// Returns whether [`mark_certificate_rejection`] has marked `error`. The kernel's errors have no payload.
pub(crate) fn is_certificate_rejection(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && error.get_ref().is_some()
}

/// A workload verifier error that is unrelated to chain validation.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkloadVerifyError {
    #[error("no valid SVID to present")]
    NoSvid,
    #[error("server identity is {found}, expected {expected}")]
    UnexpectedIdentity { found: String, expected: SpiffeId },
}

/// Converts to a rustls error, which determines the alert sent: a specific one for common errors, otherwise
/// `certificate_unknown`.
pub(super) fn to_rustls(
    error: IdentifyError,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Error {
    validity::note_peer(&error, leaf, intermediates);

    match error {
        IdentifyError::UnknownIssuer(_) => CertificateError::UnknownIssuer.into(),
        IdentifyError::Expired(_) => CertificateError::Expired.into(),
        IdentifyError::NotYetValid(_) => CertificateError::NotValidYet.into(),
        IdentifyError::Revoked => CertificateError::Revoked.into(),
        error => other_certificate_error(error),
    }
}

pub(super) fn other_certificate_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

fn from_certificate_error(error: &CertificateError) -> HandshakeError {
    match error {
        CertificateError::UnknownIssuer => HandshakeError::UnknownIssuer,
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => HandshakeError::PeerExpired,
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => HandshakeError::PeerNotYetValid,
        CertificateError::Revoked => HandshakeError::PeerRevoked,
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            HandshakeError::ExtendedKeyUsage
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            HandshakeError::WrongIdentity
        }
        CertificateError::Other(OtherError(inner)) => {
            if let Some(error) = inner.downcast_ref::<IdentifyError>() {
                return HandshakeError::from(error);
            }
            match inner.downcast_ref::<WorkloadVerifyError>() {
                Some(WorkloadVerifyError::NoSvid) => HandshakeError::NoSvid,
                Some(WorkloadVerifyError::UnexpectedIdentity { .. }) => HandshakeError::WrongIdentity,
                None => HandshakeError::PeerUntrusted,
            }
        }
        _ => HandshakeError::PeerUntrusted,
    }
}

fn from_alert(alert: AlertDescription) -> HandshakeError {
    match alert {
        AlertDescription::CloseNotify | AlertDescription::UserCanceled => HandshakeError::Closed,
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::CertificateRequired
        | AlertDescription::UnknownCA => HandshakeError::RejectedByPeer,
        AlertDescription::CertificateExpired => HandshakeError::RejectedValidity,
        AlertDescription::AccessDenied => HandshakeError::Refused,
        _ => HandshakeError::Protocol,
    }
}
