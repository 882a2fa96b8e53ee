//! The definition of a successful request, which the metrics and `nova top` share.

use serde::Serialize;
use strum::{FromRepr, IntoStaticStr};

use crate::reason::Reason;
use crate::verdict::Verdict;

pub(crate) const SWITCHING_PROTOCOLS: u16 = 101;

/// The fields of a record that tell how an HTTP request ended.
#[derive(Debug, Clone, Copy)]
pub struct RequestEnd {
    /// The record's verdict.
    pub verdict: Verdict,
    /// The reason for the verdict.
    pub reason: Reason,
    /// The HTTP status sent to the client.
    pub status: Option<u16>,
    /// The gRPC status sent to the client.
    pub grpc_status: Option<u16>,
    /// The reason why the exchange ended.
    pub close: Option<Reason>,
}

/// The effect of an allowed HTTP request on the success rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RequestResult {
    /// The response was complete, and reported no server error.
    Success,
    /// The server reported an error, was unreachable, or did not finish its response.
    Failure,
    /// The client, a drain or a revocation ended the request early. It has no effect on the success rate.
    Cancelled,
}

/// The class of an HTTP status (RFC 9110, section 15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StatusClass {
    /// 1xx. The only final status in this class is that of a WebSocket handshake.
    Informational,
    /// 2xx.
    Successful,
    /// 3xx.
    Redirection,
    /// 4xx.
    ClientError,
    /// 5xx.
    ServerError,
}

/// A [gRPC status code](https://grpc.io/docs/guides/status-codes/).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, FromRepr, IntoStaticStr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[repr(u16)]
#[expect(missing_docs, reason = "gRPC defines the codes")]
pub enum GrpcStatus {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl RequestEnd {
    /// Returns the request's result, or `None` if a supervisor rejected the request.
    #[inline]
    pub fn result(&self) -> Option<RequestResult> {
        // A rule allows the request, and the node has failed to complete it.
        if matches!(self.reason, Reason::CredentialUnavailable | Reason::TokenFetchFailed) {
            return Some(RequestResult::Failure);
        }

        if self.is_rejected() {
            return None;
        }

        let grpc_status = self.grpc_status.map(GrpcStatus::from_code);
        let is_server_error = self.status.map(StatusClass::of) == Some(StatusClass::ServerError);
        if is_server_error || grpc_status.is_some_and(GrpcStatus::is_server_error) || self.is_broken() {
            return Some(RequestResult::Failure);
        }

        // A server may have no use for the rest of an upload, as when it ends a gRPC stream.
        let is_complete =
            matches!(self.close, Some(Reason::Done | Reason::UploadCut)) || self.status == Some(SWITCHING_PROTOCOLS);
        if is_complete && grpc_status != Some(GrpcStatus::Cancelled) {
            Some(RequestResult::Success)
        } else {
            Some(RequestResult::Cancelled)
        }
    }

    /// Some rejections follow the decision, such as the callee's denial or that of a malformed body. As failures, they
    /// would let any client lower a server's success rate.
    fn is_rejected(&self) -> bool {
        match self.verdict {
            Verdict::Allow | Verdict::WouldDeny | Verdict::Recorded => false,
            Verdict::Error => StatusClass::of(self.reason.public().status()) == StatusClass::ClientError,
            Verdict::Deny | Verdict::Unused => true,
        }
    }

    /// A server usually cancels a request because the client's deadline has passed.
    fn is_broken(&self) -> bool {
        self.verdict == Verdict::Error && !matches!(self.reason, Reason::Aborted | Reason::UpstreamCancelled)
    }
}

impl RequestResult {
    /// Returns the label used in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl StatusClass {
    /// Returns the class of `status`. An invalid status is a server error, as RFC 9110 advises.
    #[inline]
    pub fn of(status: u16) -> Self {
        match status {
            100..200 => Self::Informational,
            200..300 => Self::Successful,
            300..400 => Self::Redirection,
            400..500 => Self::ClientError,
            _ => Self::ServerError,
        }
    }

    /// Returns the label used in metrics, such as `5xx`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Informational => "1xx",
            Self::Successful => "2xx",
            Self::Redirection => "3xx",
            Self::ClientError => "4xx",
            Self::ServerError => "5xx",
        }
    }
}

impl GrpcStatus {
    /// Parses the value of a `grpc-status` field. Any value but a defined code is [`GrpcStatus::Unknown`].
    pub fn from_field(value: &[u8]) -> Self {
        let code = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        code.map_or(Self::Unknown, Self::from_code)
    }

    /// Returns the status with this code, or else [`GrpcStatus::Unknown`].
    #[inline]
    pub fn from_code(code: u16) -> Self {
        Self::from_repr(code).unwrap_or(Self::Unknown)
    }

    /// Returns the number used on the wire and in audit records.
    pub fn code(self) -> u16 {
        self as u16
    }

    /// Returns the label used in metrics, such as `NOT_FOUND`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// These are the codes that `google/rpc/code.proto` maps to a 5xx status.
    fn is_server_error(self) -> bool {
        matches!(
            self,
            Self::Unknown
                | Self::DeadlineExceeded
                | Self::Unimplemented
                | Self::Internal
                | Self::Unavailable
                | Self::DataLoss
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE: RequestEnd = RequestEnd {
        verdict: Verdict::Allow,
        reason: Reason::Rule,
        status: Some(200),
        grpc_status: None,
        close: Some(Reason::Done),
    };

    fn error(reason: Reason, status: Option<u16>) -> RequestEnd {
        RequestEnd { verdict: Verdict::Error, reason, status, grpc_status: None, close: Some(reason) }
    }

    #[test]
    fn only_server_codes_are_failures() {
        let result = |code| RequestEnd { grpc_status: Some(code), ..COMPLETE }.result();
        let failures: Vec<_> = (0..=17).filter(|code| result(*code) == Some(RequestResult::Failure)).collect();

        assert_eq!(failures, [2, 4, 12, 13, 14, 15, 17]);
    }

    #[test]
    fn rejected_request_has_no_result() {
        for end in [
            RequestEnd { verdict: Verdict::Deny, reason: Reason::LimitRate, status: Some(503), ..COMPLETE },
            RequestEnd { grpc_status: Some(4), ..error(Reason::BodyTimeout, Some(200)) },
            error(Reason::CalleeDenied, Some(403)),
            error(Reason::Malformed, Some(400)),
        ] {
            assert_eq!(end.result(), None, "{end:?}");
        }
    }

    #[test]
    fn unavailable_credential_is_failure() {
        for (reason, status) in [(Reason::CredentialUnavailable, 403), (Reason::TokenFetchFailed, 503)] {
            let end = RequestEnd { verdict: Verdict::Deny, reason, status: Some(status), ..COMPLETE };
            assert_eq!(end.result(), Some(RequestResult::Failure));
        }
    }

    #[test]
    fn early_end_is_cancelled() {
        for end in [
            RequestEnd { grpc_status: Some(1), ..COMPLETE },
            RequestEnd { close: Some(Reason::PolicyRevoked), ..COMPLETE },
            error(Reason::Aborted, None),
            error(Reason::UpstreamCancelled, None),
        ] {
            assert_eq!(end.result(), Some(RequestResult::Cancelled), "{end:?}");
        }
    }

    #[test]
    fn unread_server_error_is_failure() {
        let end = RequestEnd { status: Some(500), close: Some(Reason::Aborted), ..COMPLETE };
        assert_eq!(end.result(), Some(RequestResult::Failure));
    }
}
