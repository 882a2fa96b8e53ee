//! Gives a request the form of the HTTP version that carries it. What it asks for, and of whom, stays the same.

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Uri, Version, header};
use hyper::body::Body;

use crate::reason::Reason;

/// HTTP/1.1: the destination stands in Host, and the target is path and query.
pub(super) fn to_http1<B: Body>(request: &mut Request<B>) -> Result<(), Reason> {
    let may_ignore_body = [Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS].contains(request.method());
    if may_ignore_body && !request.body().is_end_stream() {
        // A server that ignores the body of such a request takes it for the next request, unless the connection ends.
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        if request.body().size_hint().exact().is_none() {
            // hyper sends no body of unknown length with a GET, if it is not told to.
            request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
    }
    set_content_length(request);
    let Some(authority) = request.uri().authority() else { return Ok(()) };
    let host = HeaderValue::from_str(authority.as_str()).map_err(|_| Reason::BadDestination)?;
    let target = request.uri().path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    request.headers_mut().insert(header::HOST, host);
    *request.uri_mut() = Uri::from(target);
    *request.version_mut() = Version::HTTP_11;
    Ok(())
}

/// HTTP/2: the destination stands in the target, and there is no Host.
pub(super) fn to_http2<B: Body>(request: &mut Request<B>, scheme: &Scheme) -> Result<(), Reason> {
    if !request.uri().path_and_query().is_none_or(|target| target.as_str().is_ascii()) {
        // Only a gate can write such a target back as it came, and HTTP/2 has none.
        return Err(Reason::BadPath);
    }
    let mut parts = request.uri().clone().into_parts();
    if let Some(host) = request.headers_mut().remove(header::HOST) {
        parts.authority = Some(Authority::try_from(host.as_bytes()).map_err(|_| Reason::BadDestination)?);
    }
    set_content_length(request);
    // Set by an earlier try over HTTP/1.1, where they frame the message.
    request.headers_mut().remove(header::CONNECTION);
    request.headers_mut().remove(header::TRANSFER_ENCODING);
    parts.scheme = Some(scheme.clone());
    *request.uri_mut() = Uri::from_parts(parts).map_err(|_| Reason::BadDestination)?;
    *request.version_mut() = Version::HTTP_2;
    Ok(())
}

/// Announces the length of a body if it is known and the sender has not announced it. A length of 0 is announced only
/// for methods that usually have a body: some servers want to be told (411).
fn set_content_length<B: Body>(request: &mut Request<B>) {
    let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
    let headers = request.headers();
    if headers.contains_key(header::CONTENT_LENGTH) || headers.contains_key(header::TRANSFER_ENCODING) {
        return;
    }
    if let Some(length) = request.body().size_hint().exact().filter(|length| *length > 0 || expects_body) {
        request.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_between_versions() {
        let original = || {
            let request = Request::get("/a%20b?c=d").header(header::HOST, "api.test:9443").header("x", "y");
            request.body(String::new()).expect("a request")
        };
        let mut request = original();
        to_http2(&mut request, &Scheme::HTTPS).expect("a form of HTTP/2");
        assert_eq!(request.uri().to_string(), "https://api.test:9443/a%20b?c=d");
        assert!(request.version() == Version::HTTP_2 && !request.headers().contains_key(header::HOST));
        to_http1(&mut request).expect("a form of HTTP/1.1");
        assert_eq!((request.uri(), request.headers()), (original().uri(), original().headers()));
        assert_eq!(request.version(), Version::HTTP_11);
        to_http1(&mut request).expect("nothing to do");
        assert_eq!(request.headers(), original().headers());
    }

    #[test]
    fn rejects_invalid_or_missing_host() {
        let mut request = Request::get("/").header(header::HOST, "a b").body(String::new()).expect("a request");
        assert_eq!(to_http2(&mut request, &Scheme::HTTP), Err(Reason::BadDestination));
        let mut request = Request::get("/").body(String::new()).expect("a request");
        assert_eq!(to_http2(&mut request, &Scheme::HTTP), Err(Reason::BadDestination));
    }
}
