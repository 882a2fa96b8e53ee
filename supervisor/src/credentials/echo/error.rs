//! The error of a response scan.

use nova_audit::DetailCode;

use super::EchoError;

/// The reason why a response must not reach the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ScanError {
    #[error(transparent)]
    Echoed(#[from] EchoError),
    #[error(
        "the response cannot be scanned for the credential, because its Content-Encoding is not valid gzip or deflate; \
         store it with gzip or uncompressed, or request it without a credential"
    )]
    Undecodable,
}

impl ScanError {
    /// Returns the detail for the audit record.
    pub(crate) fn detail(self) -> Option<DetailCode> {
        (self == Self::Undecodable).then_some(DetailCode::CredentialResponseEncoding)
    }
}
