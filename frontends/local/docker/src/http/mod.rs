//! Requests and responses in the forms that Docker uses. Handlers run on blocking threads.

mod filters;
mod frames;
mod hijack;
mod request;
mod stream;

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

pub(crate) use self::filters::Filters;
pub(crate) use self::frames::OutputFormat;
pub(crate) use self::hijack::{ClientOutput, ClientStream, PendingStream, hijack};
pub(crate) use self::request::Request;
pub(crate) use self::stream::{BodySender, JSON, stream, try_stream};

/// Returns a 200 response.
pub(crate) fn json(body: &impl Serialize) -> Response {
    Json(body).into_response()
}

/// Returns a 201 response.
pub(crate) fn created(body: &impl Serialize) -> Response {
    (axum::http::StatusCode::CREATED, json(body)).into_response()
}

/// Returns a 204 response.
pub(crate) fn no_content() -> Response {
    axum::http::StatusCode::NO_CONTENT.into_response()
}
