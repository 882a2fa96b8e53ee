//! Converts a request between its HTTP/1.1 and HTTP/2 forms, preserving its authority and target.

use std::borrow::Cow;

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Uri, Version, header};
use hyper::body::Body;
use nova_audit::Reason;
use nova_framing::unescape_target;

use crate::protocol::message::Headers;

/// Converts to HTTP/1.1, with the authority in `Host` and an origin-form target.
pub(super) fn to_http1<B: Body>(request: &mut Request<B>) -> Result<(), Reason> {
    BodyFraming::new(request.method(), request.body()).set_http1_headers(request.headers_mut());
    let Some(authority) = request.uri().authority() else { return Ok(()) };
    let host = HeaderValue::from_str(authority.as_str()).map_err(|_| Reason::BadDestination)?;
    let target = request.uri().path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    request.headers_mut().insert(header::HOST, host);
    *request.uri_mut() = Uri::from(target);
    *request.version_mut() = Version::HTTP_11;
    Ok(())
}

/// Converts to HTTP/2, with the authority in the URI and no `Host` header.
pub(super) fn to_http2<B: Body>(request: &mut Request<B>, scheme: &Scheme) -> Result<(), Reason> {
    let mut parts = request.uri().clone().into_parts();
    if let Some(Cow::Owned(target)) = parts.path_and_query.as_ref().map(|target| unescape_target(target.as_str())) {
        // h2 cannot send most of the characters that the HTTP/1.1 validator restores.
        parts.path_and_query = Some(PathAndQuery::try_from(target).map_err(|_| Reason::BadPath)?);
    }

    if let Some(host) = request.headers_mut().remove(header::HOST) {
        parts.authority = Some(Authority::try_from(host.as_bytes()).map_err(|_| Reason::BadDestination)?);
    }

    BodyFraming::new(request.method(), request.body()).set_content_length(request.headers_mut());

    // An earlier attempt over HTTP/1.1 may have added these framing headers.
    request.headers_mut().remove(header::CONNECTION);
    request.headers_mut().remove(header::TRANSFER_ENCODING);
    parts.scheme = Some(scheme.clone());
    *request.uri_mut() = Uri::from_parts(parts).map_err(|_| Reason::BadDestination)?;
    *request.version_mut() = Version::HTTP_2;
    Ok(())
}

/// The properties of a request that determine its framing headers.
pub(super) struct BodyFraming {
    length: Option<u64>,
    /// The method usually has a body.
    is_expected: bool,
    /// There is a body, although the method usually has none.
    may_be_ignored: bool,
}

impl BodyFraming {
    pub(super) fn new(method: &Method, body: &impl Body) -> Self {
        let is_unexpected = matches!(*method, Method::GET | Method::HEAD | Method::DELETE | Method::OPTIONS);
        Self {
            length: body.size_hint().exact(),
            is_expected: matches!(*method, Method::POST | Method::PUT | Method::PATCH),
            may_be_ignored: is_unexpected && !body.is_end_stream(),
        }
    }

    pub(super) fn set_http1_headers(&self, headers: &mut impl Headers) {
        if self.may_be_ignored {
            // A server that ignores the body would parse it as the next request, so close the connection afterwards.
            headers.set(header::CONNECTION, &HeaderValue::from_static("close"));
            if self.length.is_none() {
                // hyper omits a GET body of unknown length unless this header is set.
                headers.set(header::TRANSFER_ENCODING, &HeaderValue::from_static("chunked"));
            }
        }

        self.set_content_length(headers);
    }

    /// Adds `Content-Length` if the length is known and the request has no framing header. A zero length is added only
    /// for methods that usually have a body, for which some servers would otherwise return 411.
    fn set_content_length(&self, headers: &mut impl Headers) {
        let Some(length) = self.length.filter(|length| *length > 0 || self.is_expected) else { return };
        if !headers.has(header::CONTENT_LENGTH) && !headers.has(header::TRANSFER_ENCODING) {
            headers.set(header::CONTENT_LENGTH, &length.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_between_versions() {
        let original = || {
            let request = Request::get("/a%20b?c=d").header(header::HOST, "api.test:9443").header("x", "y");
            request.body(String::new()).unwrap()
        };

        let mut request = original();
        to_http2(&mut request, &Scheme::HTTPS).unwrap();
        assert_eq!(request.uri().to_string(), "https://api.test:9443/a%20b?c=d");
        assert!(request.version() == Version::HTTP_2 && !request.headers().contains_key(header::HOST));

        to_http1(&mut request).unwrap();
        assert_eq!((request.uri(), request.headers()), (original().uri(), original().headers()));
        assert_eq!(request.version(), Version::HTTP_11);

        to_http1(&mut request).unwrap();
        assert_eq!(request.headers(), original().headers());
    }

    #[test]
    fn rejects_invalid_or_missing_host() {
        let mut request = Request::get("/").header(header::HOST, "a b").body(String::new()).unwrap();
        assert_eq!(to_http2(&mut request, &Scheme::HTTP), Err(Reason::BadDestination));
        let mut request = Request::get("/").body(String::new()).unwrap();
        assert_eq!(to_http2(&mut request, &Scheme::HTTP), Err(Reason::BadDestination));
    }
}
