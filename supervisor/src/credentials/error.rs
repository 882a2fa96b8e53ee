//! Errors that cause a request to be rejected during credential injection.

use nova_audit::DetailCode;

/// The reason a credential could not be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InjectionError {
    /// A placeholder names another credential, or appears where its credential is not allowed.
    #[error("the request has a misplaced placeholder")]
    Placeholder,
    /// The declaration or the value does not fit the credential's form.
    #[error("the credential's value does not fit its form")]
    Form,
    /// The body exceeds the buffer limit, before or after placeholder substitution.
    #[error("the body is too large to add the credential")]
    BodySize,
    /// Injection would make the head exceed 72 KiB, or the target 64 KiB.
    #[error("the request's head would be too large with the credential")]
    HeadSize,
    /// The body is compressed and cannot be inspected.
    #[error("the credential cannot be added to a compressed body")]
    BodyEncoding,
    /// The body has chunk signatures that cannot be replaced: an event stream, SigV4a, or invalid framing.
    #[error("the body's chunk signatures cannot be replaced")]
    ChunkSignatures,
}

impl InjectionError {
    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::Placeholder => DetailCode::Placeholder,
            Self::Form => DetailCode::CredentialForm,
            Self::BodySize => DetailCode::CredentialBodySize,
            Self::HeadSize => DetailCode::CredentialHeadSize,
            Self::BodyEncoding => DetailCode::CredentialBodyEncoding,
            Self::ChunkSignatures => DetailCode::CredentialChunkSignatures,
        }
    }
}
