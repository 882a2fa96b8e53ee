//! The closed set of gate rejection reasons. Each name is a metric label and an audit reason.

/// The rule that a rejected HTTP message violates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{}", self.as_str())]
#[repr(u8)]
pub enum RejectReason {
    /// A line ends with a bare LF.
    BareLf = 1,
    /// A CR that is not followed by LF.
    BareCr,
    /// Obsolete line folding: a header continues on the next line.
    ObsFold,
    /// Whitespace between a header name and its colon.
    SpaceBeforeColon,
    /// NUL or another control byte.
    ControlByte,
    /// A non-ASCII byte where only ASCII is allowed.
    NonAscii,
    /// An empty or invalid header name, or a variant spelling that some servers treat as a framing
    /// header.
    BadHeaderName,
    /// The request line is not a method, target and version separated by single spaces.
    BadRequestLine,
    /// The target is not in one of the four request-target forms, or not in the form its method
    /// requires.
    BadTarget,
    /// The target contains a fragment.
    FragmentInTarget,
    /// The version is neither HTTP/1.0 nor HTTP/1.1.
    BadVersion,
    /// The status line is not a version, three digits and a reason phrase.
    BadStatusLine,
    /// The head exceeds the size limit.
    HeadTooLarge,
    /// The number of headers exceeds the limit.
    TooManyHeaders,
    /// The head was not received in time.
    HeadTimeout,
    /// More than one `Host` header.
    DuplicateHost,
    /// An HTTP/1.1 request without a `Host` header.
    MissingHost,
    /// `Host` is not a valid host with an optional port.
    BadHost,
    /// More than one `Content-Length` header, even if the values are equal.
    DuplicateContentLength,
    /// `Content-Length` is not a plain decimal number.
    BadContentLength,
    /// Both `Content-Length` and `Transfer-Encoding` are present.
    LengthAndChunked,
    /// `Transfer-Encoding` is not a single `chunked`, or the version is not HTTP/1.1.
    BadTransferEncoding,
    /// A body on a message that must not have one.
    UnexpectedBody,
    /// `Expect` is not a single `100-continue`.
    BadExpect,
    /// An invalid chunk size, extension or terminator.
    BadChunk,
    /// A forbidden trailer, or too many trailers.
    BadTrailer,
    /// The number of 1xx responses exceeds the limit.
    TooManyInterim,
    /// A 101 response to a request that did not ask for an upgrade.
    UnsolicitedUpgrade,
    /// A response without an outstanding request.
    UnsolicitedResponse,
    /// TLS on a cleartext HTTP port.
    Tls,
    /// A PROXY protocol header, which is not accepted here.
    ProxyHeader,
    /// The first bytes belong to another protocol.
    NotHttp,
}

impl RejectReason {
    /// All variants, in discriminant order.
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

    /// Returns the label used in metrics and audit records.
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
            Self::UnsolicitedUpgrade => "unsolicited_upgrade",
            Self::UnsolicitedResponse => "unsolicited_response",
            Self::Tls => "tls_without_tls_port",
            Self::ProxyHeader => "proxy_header",
            Self::NotHttp => "not_http",
        }
    }

    /// Returns the status code sent to the client.
    pub fn status(self) -> http::StatusCode {
        match self {
            Self::HeadTooLarge | Self::TooManyHeaders => http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::HeadTimeout => http::StatusCode::REQUEST_TIMEOUT,
            _ => http::StatusCode::BAD_REQUEST,
        }
    }

    /// Returns the generic `application/problem+json` body. It names only the class of error,
    /// leaving details to the audit record.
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

/// Serializes the complete response to a rejected request, including `Connection: close`.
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
