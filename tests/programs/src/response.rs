//! The ways in which a complete response can fail a request of the load generator.

use std::fmt;

use bytes::Bytes;
use hyper::StatusCode;

/// A complete response that is not the expected one.
#[derive(Debug)]
pub(crate) enum ResponseError {
    Http { status: StatusCode, body: Bytes },
    Grpc(u16),
    Corrupt,
}

impl fmt::Display for ResponseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http { status, body } => write!(f, "status {status}: {}", String::from_utf8_lossy(body)),
            Self::Grpc(code) => write!(f, "gRPC status {code}"),
            Self::Corrupt => f.write_str("the response is not an echo of the request"),
        }
    }
}
