//! HTTP body wrappers that count bytes and run completion actions when a body ends.

mod answer;
mod error;
mod expect;
mod reply;
mod request;
mod rest;

pub use self::answer::{H2ResponseBody, UploadTask, UpstreamBody};
pub use self::error::{BodyError, is_out_of_memory};
pub use self::expect::ContinueSignal;
pub use self::reply::{ForwardedBody, InFlight, ResponseBody, ReturnToPool, is_bodiless};
pub use self::request::{BufferBodyError, InboundBody, RequestBody, RequestBodyMeter};
pub use self::rest::StreamDrain;
pub use super::paced::BodyRules;

/// Returns the `content-length` of an HTTP/2 header section, if present.
fn content_length(headers: &http::HeaderMap) -> Option<u64> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
