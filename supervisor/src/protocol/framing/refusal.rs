//! Why the gate refuses: a closed list, each name is a metric label and an audit reason.

/// What is wrong with the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{}", self.as_str())]
#[repr(u8)]
pub enum RejectReason {
    /// A line ends with LF alone.
    BareLf = 1,
    /// A CR that is not part of a line end.
    BareCr,
    /// A header continued on the next line.
    ObsFold,
    /// Space between a header's name and its colon.
    SpaceBeforeColon,
    /// NUL or another control byte.
    ControlByte,
    /// A byte above 0x7e where only ASCII may stand.
    NonAscii,
    /// A header line without a name or with a byte in it that names may not have, or a spelling of a framing header that
    /// some servers read as that header.
    BadHeaderName,
    /// The request line is not method, target, version with single spaces.
    BadRequestLine,
    /// The target has none of the four forms, or not the one its method wants.
    BadTarget,
    /// The target holds a fragment.
    FragmentInTarget,
    /// Neither HTTP/1.0 nor HTTP/1.1.
    BadVersion,
    /// The status line is not version, three digits, reason.
    BadStatusLine,
    /// The head is longer than the limit.
    HeadTooLarge,
    /// More header lines than the limit.
    TooManyHeaders,
    /// The head did not end in time.
    HeadTimeout,
    /// More than one Host.
    DuplicateHost,
    /// HTTP/1.1 without a Host.
    MissingHost,
    /// Host is not a host and port.
    BadHost,
    /// More than one Content-Length, equal or not.
    DuplicateContentLength,
    /// Content-Length is not plain decimal digits.
    BadContentLength,
    /// Content-Length beside Transfer-Encoding.
    LengthAndChunked,
    /// Transfer-Encoding is anything but `chunked`, once, in HTTP/1.1.
    BadTransferEncoding,
    /// A body where the method or the status has none.
    UnexpectedBody,
    /// Expect is anything but `100-continue`, once.
    BadExpect,
    /// A chunk's size line, its data's end or an extension.
    BadChunk,
    /// A trailer that may not be one, or too many of them.
    BadTrailer,
    /// More 1xx answers than the limit.
    TooManyInterim,
    /// 101 to a request that asked for no upgrade.
    UnsolicitedUpgrade,
    /// An answer that no request waits for.
    UnsolicitedResponse,
    /// TLS, where HTTP is spoken without it.
    Tls,
    /// A header of the PROXY protocol, which nobody reads here.
    ProxyHeader,
    /// The first bytes are of another protocol.
    NotHttp,
}

impl RejectReason {
    /// Every refusal, in the order of their numbers.
    pub const ALL: [Self; 32] = [
        Self::BareLf,
        Self::BareCr,
        Self::ObsFold,
        Self::SpaceBeforeColon,
        Self::ControlByte,
        Self::NonAscii,
        Self::BadHeaderName,
        Self::BadRequestLine,
        Self::BadTarget,
        Self::FragmentInTarget,
        Self::BadVersion,
        Self::BadStatusLine,
        Self::HeadTooLarge,
        Self::TooManyHeaders,
        Self::HeadTimeout,
        Self::DuplicateHost,
        Self::MissingHost,
        Self::BadHost,
        Self::DuplicateContentLength,
        Self::BadContentLength,
        Self::LengthAndChunked,
        Self::BadTransferEncoding,
        Self::UnexpectedBody,
        Self::BadExpect,
        Self::BadChunk,
        Self::BadTrailer,
        Self::TooManyInterim,
        Self::UnsolicitedUpgrade,
        Self::UnsolicitedResponse,
        Self::Tls,
        Self::ProxyHeader,
        Self::NotHttp,
    ];

    /// The name in metrics and audit records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::BareLf => "bare_lf",
            Self::BareCr => "bare_cr",
            Self::ObsFold => "obs_fold",
            Self::SpaceBeforeColon => "space_before_colon",
            Self::ControlByte => "control_byte",
            Self::NonAscii => "non_ascii",
            Self::BadHeaderName => "bad_header_name",
            Self::BadRequestLine => "bad_request_line",
            Self::BadTarget => "bad_target",
            Self::FragmentInTarget => "fragment_in_target",
            Self::BadVersion => "bad_version",
            Self::BadStatusLine => "bad_status_line",
            Self::HeadTooLarge => "head_too_large",
            Self::TooManyHeaders => "too_many_headers",
            Self::HeadTimeout => "head_timeout",
            Self::DuplicateHost => "duplicate_host",
            Self::MissingHost => "missing_host",
            Self::BadHost => "bad_host",
            Self::DuplicateContentLength => "duplicate_content_length",
            Self::BadContentLength => "bad_content_length",
            Self::LengthAndChunked => "length_and_chunked",
            Self::BadTransferEncoding => "bad_transfer_encoding",
            Self::UnexpectedBody => "unexpected_body",
            Self::BadExpect => "bad_expect",
            Self::BadChunk => "bad_chunk",
            Self::BadTrailer => "bad_trailer",
            Self::TooManyInterim => "too_many_interim",
            Self::UnsolicitedUpgrade => "unasked_upgrade",
            Self::UnsolicitedResponse => "unasked_answer",
            Self::Tls => "tls_without_tls_port",
            Self::ProxyHeader => "proxy_header",
            Self::NotHttp => "not_http",
        }
    }

    /// The status that a client gets.
    #[must_use]
    pub fn status(self) -> http::StatusCode {
        match self {
            Self::HeadTooLarge | Self::TooManyHeaders => http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::HeadTimeout => http::StatusCode::REQUEST_TIMEOUT,
            _ => http::StatusCode::BAD_REQUEST,
        }
    }

    /// The body that a client gets (`application/problem+json`). It says what kind of fault, never which byte: that is
    /// for the audit record.
    #[must_use]
    pub fn body(self) -> &'static str {
        match self.status() {
            http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => {
                r#"{"title":"request head too large","status":431,"detail":"send fewer or shorter headers"}"#
            }
            http::StatusCode::REQUEST_TIMEOUT => {
                r#"{"title":"request head too slow","status":408,"detail":"send the whole head at once"}"#
            }
            _ => {
                r#"{"title":"malformed request","status":400,"detail":"the request does not follow RFC 9112; send it with a plain HTTP/1.1 client"}"#
            }
        }
    }

    pub(super) fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number.checked_sub(1)?)).copied()
    }
}

/// The whole answer to a refused request, as bytes: the connection closes after it.
#[must_use]
pub fn rejection_response(reason: RejectReason) -> Vec<u8> {
    let (status, body) = (reason.status(), reason.body());
    format!(
        "HTTP/1.1 {} {}\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        status.as_str(),
        status.canonical_reason().unwrap_or(""),
        body.len(),
    )
    .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_labels_are_unique() {
        for (index, reason) in RejectReason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index + 1);
            assert_eq!(RejectReason::from_u8(reason as u8), Some(reason));
            assert_eq!(RejectReason::ALL.iter().filter(|other| other.as_str() == reason.as_str()).count(), 1);
        }
        assert_eq!(RejectReason::from_u8(0), None);
        assert_eq!(RejectReason::from_u8(RejectReason::ALL.len() as u8 + 1), None);
    }
}
