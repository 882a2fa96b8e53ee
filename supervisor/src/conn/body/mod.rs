//! Bodies on their way through: counted, and tied to what must happen at their end.

mod answer;
mod error;
mod expect;
mod reply;
mod request;
mod rest;

pub use self::answer::{AnswerBody, Received, Upload};
pub use self::error::{BodyError, is_short};
pub use self::expect::GoAhead;
pub use self::reply::{Forwarded, InFlight, ReplyBody, ReturnToPool, is_bodiless};
pub use self::request::{Inbound, Meter, ReadError, RequestBody};
pub use self::rest::Rest;
pub use super::paced::BodyRules;

/// The length that a head of HTTP/2 announces, if it does.
fn announced_length(headers: &http::HeaderMap) -> Option<u64> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
