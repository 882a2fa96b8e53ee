//! How a handshake ended that did not succeed: one closed set for the audit record, from whatever the library reports.

use std::io;
use std::sync::Arc;

use nova_proto::ids::SpiffeId;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use crate::identity::{IdentifyError, LeafError};
use crate::reason::Reason;

/// Why there is no TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{}", self.as_str())]
pub enum HandshakeError {
    /// The client sent no certificate.
    NoClientCert,
    /// No CA that we trust signed the peer's certificate.
    UnknownIssuer,
    /// A CA that we trust signed the peer's certificate, but it is not acceptable for this use.
    PeerUntrusted,
    /// The peer's certificate, or a CA above it, is not valid now.
    PeerExpired,
    /// The peer's certificate, or a CA above it, was revoked.
    PeerRevoked,
    /// The revocation list about the peer's certificate is too old, or not its CA's.
    RevocationUnknown,
    /// The peer's certificate has no SPIFFE ID, several, or one that is not canonical.
    BadSan,
    /// An external CA signed an ID of our own trust domain.
    OwnDomainFromForeignCa,
    /// The peer presented a CA as its own certificate.
    CaAsLeaf,
    /// keyUsage does not fit.
    KeyUsage,
    /// extendedKeyUsage excludes this use.
    ExtendedKeyUsage,
    /// A name or path length constraint of a CA excludes the certificate, or is malformed.
    CaConstraint,
    /// The server is a workload of ours, but another one.
    WrongIdentity,
    /// The peer refused our certificate.
    RejectedByPeer,
    /// We have no valid SVID to present.
    NoSvid,
    /// The handshake was not correct TLS 1.3.
    Protocol,
    /// The handshake did not end in time.
    Timeout,
    /// The peer went away.
    Closed,
}

impl HandshakeError {
    /// The label for records and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoClientCert => "no_client_cert",
            Self::UnknownIssuer => "unknown_issuer",
            Self::PeerUntrusted => "peer_untrusted",
            Self::PeerExpired => "peer_expired",
            Self::PeerRevoked => "peer_revoked",
            Self::RevocationUnknown => "revocation_unknown",
            Self::BadSan => "bad_san",
            Self::OwnDomainFromForeignCa => "own_domain_from_foreign_ca",
            Self::CaAsLeaf => "ca_as_leaf",
            Self::KeyUsage => "key_usage",
            Self::ExtendedKeyUsage => "extended_key_usage",
            Self::CaConstraint => "ca_constraint",
            Self::WrongIdentity => "wrong_identity",
            Self::RejectedByPeer => "refused_by_peer",
            Self::NoSvid => "no_svid",
            Self::Protocol => "protocol",
            Self::Timeout => "timeout",
            Self::Closed => "closed",
        }
    }

    /// The reason of an inbound connection that ended this way. Outbound, what concerns the server's certificate is
    /// [`Reason::UpstreamIdentity`]: see [`is_about_certificate`](Self::is_about_certificate).
    #[must_use]
    pub fn reason(self) -> Reason {
        match self {
            Self::NoClientCert => Reason::NoClientCert,
            Self::PeerExpired => Reason::PeerExpired,
            Self::PeerRevoked => Reason::PeerRevoked,
            Self::Timeout => Reason::HandshakeTimeout,
            Self::RejectedByPeer | Self::NoSvid | Self::Protocol | Self::Closed => Reason::HandshakeFailed,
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

    /// Whether we refused the peer's certificate.
    #[must_use]
    pub fn is_certificate_error(self) -> bool {
        matches!(
            self.reason(),
            Reason::NoClientCert | Reason::PeerExpired | Reason::PeerRevoked | Reason::PeerUntrusted
        )
    }

    /// From the I/O error of an asynchronous handshake.
    #[must_use]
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
            // What rustls says when the resolver had nothing; a test holds it to these words.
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
            IdentifyError::Expired | IdentifyError::NotYetValid => Self::PeerExpired,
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

/// Why our client refuses a server whose identity is known, or does not call it.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkloadVerifyError {
    #[error("there is no valid SVID to call with")]
    NoSvid,
    #[error("the server is {found} and not {expected}")]
    UnexpectedIdentity { found: String, expected: SpiffeId },
}

/// For rustls, which picks the alert from the kind: the common ones get their own, everything else `certificate_unknown`.
pub(super) fn to_rustls(error: IdentifyError) -> Error {
    match error {
        IdentifyError::UnknownIssuer(_) => CertificateError::UnknownIssuer.into(),
        IdentifyError::Expired => CertificateError::Expired.into(),
        IdentifyError::NotYetValid => CertificateError::NotValidYet.into(),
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
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => HandshakeError::PeerExpired,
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
        | AlertDescription::CertificateExpired
        | AlertDescription::CertificateUnknown
        | AlertDescription::CertificateRequired
        | AlertDescription::UnknownCA
        | AlertDescription::AccessDenied => HandshakeError::RejectedByPeer,
        _ => HandshakeError::Protocol,
    }
}
