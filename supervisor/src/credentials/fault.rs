//! Why a request is refused instead of getting its credential.

/// Why a request does not get its credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectionError {
    /// A placeholder of another credential, or in another place than its credential's.
    Placeholder,
    /// The declaration or the value is not what its form needs.
    Form,
    /// The body is longer than the buffer limit, or would be with its placeholders replaced.
    BodySize,
    /// The head would be longer than 72 KiB with its credential in it, or its target than 64 KiB.
    HeadSize,
    /// The body is compressed, so nobody can look into it.
    BodyEncoding,
    /// The body has chunk signatures that cannot be replaced: an event stream, SigV4a, or invalid framing.
    ChunkSignatures,
}

impl InjectionError {
    /// The finer reason in an audit record.
    #[must_use]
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
