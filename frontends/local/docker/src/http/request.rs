//! A request, with blocking access to its body.

use std::fmt::Display;
use std::io::{self, Read};
use std::str::FromStr;

use axum::body::{BodyDataStream, Bytes};
use axum::extract::{FromRequest, FromRequestParts, Path, Query};
use axum::http::HeaderMap;
use futures_util::StreamExt;
use hyper::upgrade::OnUpgrade;
use nova_daemon::files::read_bounded;
use tokio::runtime::Handle;

use super::filters::Filters;
use crate::error::{ApiError, FieldContext, Result};

/// Maximum length of a JSON body, in bytes. Linux has the same default limit on a command and its environment.
const MAX_JSON_LEN: u64 = 2 << 20;

/// The parts of a request that handlers use.
pub(crate) struct Request {
    /// The parameter in the route's path, if it has one.
    pub(crate) name: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: BodyReader,
    pub(super) upgrade: Option<OnUpgrade>,
    query: Vec<(String, String)>,
}

/// The body of a request.
pub(crate) struct BodyReader {
    stream: BodyDataStream,
    chunk: Bytes,
}

impl Request {
    /// Returns the non-empty values of a query parameter.
    pub(crate) fn params(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.query.iter().filter(move |(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.as_str())
    }

    pub(crate) fn param(&self, name: &'static str) -> Option<&str> {
        self.params(name).next()
    }

    pub(crate) fn required(&self, name: &'static str) -> Result<&str> {
        self.param(name).ok_or_else(|| ApiError::field(name, "this parameter is required"))
    }

    pub(crate) fn parsed<T: FromStr<Err: Display>>(&self, name: &'static str) -> Result<Option<T>> {
        self.param(name).map(str::parse).transpose().field(name)
    }

    /// Reads a boolean by Docker's rules, under which all but a few values are true.
    pub(crate) fn flag(&self, name: &'static str) -> bool {
        let value = self.param(name).unwrap_or("0").to_ascii_lowercase();
        !matches!(value.as_str(), "0" | "no" | "false" | "none")
    }

    /// Reads a time in fractional Unix seconds, and returns it in milliseconds. Zero counts as absent.
    pub(crate) fn time(&self, name: &'static str) -> Result<Option<u64>> {
        let seconds = self.parsed::<f64>(name)?.filter(|seconds| *seconds != 0.0);
        Ok(seconds.map(|seconds| (seconds * 1000.0).round() as u64))
    }

    pub(crate) fn filters(&self, supported: &[&str]) -> Result<Filters> {
        Filters::parse(self.param("filters").unwrap_or("{}"), supported).field("filters")
    }

    /// Reads a JSON body, without parsing it.
    pub(crate) fn read_body(&mut self) -> Result<Vec<u8>> {
        read_bounded(&mut self.body, MAX_JSON_LEN).field("failed to read the request")
    }
}

impl<S: Send + Sync> FromRequest<S> for Request {
    type Rejection = ApiError;

    async fn from_request(request: axum::extract::Request, _state: &S) -> Result<Self> {
        let (mut parts, body) = request.into_parts();
        let Query(query) = Query::try_from_uri(&parts.uri).map_err(ApiError::invalid)?;
        let Path(mut names) =
            Path::<Vec<String>>::from_request_parts(&mut parts, &()).await.map_err(ApiError::invalid)?;

        Ok(Self {
            name: names.pop().unwrap_or_default(),
            upgrade: parts.extensions.remove(),
            headers: parts.headers,
            body: BodyReader { stream: body.into_data_stream(), chunk: Bytes::new() },
            query,
        })
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = Handle::current().block_on(self.stream.next()) else { return Ok(0) };
            self.chunk = chunk.map_err(io::Error::other)?;
        }

        let length = buffer.len().min(self.chunk.len());
        buffer[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
