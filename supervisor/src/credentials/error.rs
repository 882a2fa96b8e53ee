//! Errors that cause a request to be rejected during credential injection.

/// The reason a credential could not be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectionError {
    /// A placeholder names another credential, or appears where its credential is not allowed.
    Placeholder,
    /// The declaration or the value does not fit the credential's form.
    Form,
    /// The body exceeds the buffer limit, before or after placeholder substitution.
    BodySize,
    /// Injection would make the head exceed 72 KiB, or the target 64 KiB.
    HeadSize,
    /// The body is compressed and cannot be inspected.
    BodyEncoding,
    /// The body has chunk signatures that cannot be replaced: an event stream, SigV4a, or invalid framing.
    ChunkSignatures,
}

impl InjectionError {
    /// Returns the `detail` code for the audit record.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Placeholder => "placeholder",
            Self::Form => "credential_form",
            Self::BodySize => "credential_body_size",
            Self::HeadSize => "credential_head_size",
            Self::BodyEncoding => "credential_body_encoding",
            Self::ChunkSignatures => "credential_chunk_signatures",
        }
    }
}
