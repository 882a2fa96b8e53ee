//! HTTP body wrappers that count bytes and run completion actions when a body ends.

mod drain;
mod error;
mod replay;
mod request;
mod response;
mod upload;
mod upstream;

pub(crate) use self::drain::StreamDrain;
pub(crate) use self::error::{BodyError, is_out_of_memory};
pub(crate) use self::replay::BodyRecorder;
pub(crate) use self::request::{BufferBodyError, InboundBody, RequestBody};
pub(crate) use self::response::{ForwardedBody, ResponseBody, is_bodiless};
pub(crate) use self::upload::{EarlyUpload, Upload, UploadEnd, UploadLimits};
pub(crate) use self::upstream::{H2ResponseBody, ReturnToPool, UpstreamBody};
pub(crate) use super::limits::BodyRules;
pub(crate) use super::meter::RequestBodyMeter;

/// Returns the `content-length` of an HTTP/2 header section, if present.
fn content_length(headers: &http::HeaderMap) -> Option<u64> {
    headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
