//! The closed set of validator rejection reasons. Each name is a metric label and an audit reason.

use nova_audit::DetailCode;
use strum::{FromRepr, VariantArray};

/// The rule that a rejected HTTP message violates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error, FromRepr, VariantArray)]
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
    /// An empty or invalid header name, or a variant spelling that some servers treat as a framing header.
    BadHeaderName,
    /// The request line is not a method, target and version separated by single spaces.
    BadRequestLine,
    /// The target is not in one of the four request-target forms, or not in the form its method requires.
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
    /// The 1xx responses to one request exceed the size limit of a head.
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
    /// Returns the label used in metrics and audit records.
    pub fn as_str(self) -> &'static str {
        self.detail().as_str()
    }

    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::BareLf => DetailCode::BareLf,
            Self::BareCr => DetailCode::BareCr,
            Self::ObsFold => DetailCode::ObsFold,
            Self::SpaceBeforeColon => DetailCode::SpaceBeforeColon,
            Self::ControlByte => DetailCode::ControlByte,
            Self::NonAscii => DetailCode::NonAscii,
            Self::BadHeaderName => DetailCode::BadHeaderName,
            Self::BadRequestLine => DetailCode::BadRequestLine,
            Self::BadTarget => DetailCode::BadTarget,
            Self::FragmentInTarget => DetailCode::FragmentInTarget,
            Self::BadVersion => DetailCode::BadVersion,
            Self::BadStatusLine => DetailCode::BadStatusLine,
            Self::HeadTooLarge => DetailCode::HeadTooLarge,
            Self::TooManyHeaders => DetailCode::TooManyHeaders,
            Self::HeadTimeout => DetailCode::HeadTimeout,
            Self::DuplicateHost => DetailCode::DuplicateHost,
            Self::MissingHost => DetailCode::MissingHost,
            Self::BadHost => DetailCode::BadHost,
            Self::DuplicateContentLength => DetailCode::DuplicateContentLength,
            Self::BadContentLength => DetailCode::BadContentLength,
            Self::LengthAndChunked => DetailCode::LengthAndChunked,
            Self::BadTransferEncoding => DetailCode::BadTransferEncoding,
            Self::UnexpectedBody => DetailCode::UnexpectedBody,
            Self::BadExpect => DetailCode::BadExpect,
            Self::BadChunk => DetailCode::BadChunk,
            Self::BadTrailer => DetailCode::BadTrailer,
            Self::TooManyInterim => DetailCode::TooManyInterim,
            Self::UnsolicitedUpgrade => DetailCode::UnsolicitedUpgrade,
            Self::UnsolicitedResponse => DetailCode::UnsolicitedResponse,
            Self::Tls => DetailCode::TlsWithoutTlsPort,
            Self::ProxyHeader => DetailCode::ProxyHeader,
            Self::NotHttp => DetailCode::NotHttp,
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

    /// Returns the generic `application/problem+json` body. It names only the class of error, leaving details to the
    /// audit record.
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
}

/// Serializes the complete response to a rejected request, including `Connection: close`.
pub fn rejection_response(reason: RejectReason) -> Vec<u8> {
    let status = reason.status();
    let body = reason.body();
    format!(
        "HTTP/1.1 {} {}\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        status.as_str(),
        status.canonical_reason().unwrap_or(""),
        body.len(),
    )
    .into_bytes()
}
