//! HTTP body wrappers that count bytes and run completion actions when a body ends.

mod drain;
mod error;
mod expect;
mod replay;
mod request;
mod response;
mod upstream;

pub use self::drain::StreamDrain;
pub use self::error::{BodyError, is_out_of_memory};
pub use self::expect::ContinueSignal;
pub(crate) use self::replay::BodyRecorder;
pub use self::request::{BufferBodyError, InboundBody, RequestBody, RequestBodyMeter};
pub use self::response::{ForwardedBody, InFlight, ResponseBody, ReturnToPool, is_bodiless};
pub use self::upstream::{H2ResponseBody, UploadTask, UpstreamBody};
pub use super::limits::BodyRules;

/// Returns the `content-length` of an HTTP/2 header section, if present.
fn content_length(headers: &http::HeaderMap) -> Option<u64> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
