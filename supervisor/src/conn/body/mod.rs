//! Bodies on their way through: counted, and tied to what must happen at their end.

mod answer;
mod error;
mod expect;
mod reply;
mod request;
mod rest;

pub use self::answer::{UpstreamBody, H2ResponseBody, UploadTask};
pub use self::error::{BodyError, is_out_of_memory};
pub use self::expect::ContinueSignal;
pub use self::reply::{ForwardedBody, InFlight, ResponseBody, ReturnToPool, is_bodiless};
pub use self::request::{InboundBody, RequestBodyMeter, BufferBodyError, RequestBody};
pub use self::rest::StreamDrain;
pub use super::paced::BodyRules;

/// The length that a head of HTTP/2 announces, if it does.
fn content_length(headers: &http::HeaderMap) -> Option<u64> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
