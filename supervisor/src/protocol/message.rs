//! One view of HTTP heads for both forwarding paths, so that each check and rewrite exists once.
//!
//! hyper and h2 use the types of the `http` crate. The direct HTTP/1.1 path uses those of [`nova_framing::direct`].

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version, request, response};
use hyper::ext::ReasonPhrase;
use nova_alloc::with_wipe_on_free;
use nova_framing::direct::{Fields, RequestHead, ResponseHead};

/// Reason phrase for unknown status codes received over HTTP/2, for which hyper would write a placeholder.
const EMPTY_REASON_PHRASE: ReasonPhrase = ReasonPhrase::from_static(b"");

/// A header or trailer section.
pub trait Headers {
    /// Returns the names, in any case, and the values.
    fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])>;

    /// Returns the values of the fields with this name, in order.
    fn values_of(&self, name: HeaderName) -> impl Iterator<Item = &[u8]>;

    /// Replaces all fields with this name by one.
    fn set(&mut self, name: HeaderName, value: &HeaderValue);

    /// Removes the fields with this name.
    fn unset(&mut self, name: HeaderName);

    /// Removes the fields whose name, in any case, satisfies `matches`.
    fn unset_if(&mut self, matches: impl Fn(&[u8]) -> bool);

    /// Returns the value of the first field with this name.
    fn value_of(&self, name: HeaderName) -> Option<&[u8]> {
        self.values_of(name).next()
    }

    /// Returns whether some field has this name.
    fn has(&self, name: HeaderName) -> bool {
        self.value_of(name).is_some()
    }

    /// Returns the size in bytes of the fields as `name: value` lines with CRLF.
    fn serialized_len(&self) -> usize {
        self.fields().map(|(name, value)| name.len() + value.len() + ": \r\n".len()).sum()
    }
}

/// A request head.
///
/// No method reveals which path the head belongs to, so a check cannot apply to only one of them.
pub trait RequestParts {
    type Headers: Headers;

    fn method(&self) -> &Method;
    fn uri(&self) -> &Uri;
    fn uri_mut(&mut self) -> &mut Uri;
    fn version(&self) -> Version;
    fn headers(&self) -> &Self::Headers;
    fn headers_mut(&mut self) -> &mut Self::Headers;
    /// Prepares the request line for an HTTP/1.1 server.
    fn set_http11(&mut self);

    /// Returns the head in the types of the `http` crate. On the direct path this is a copy, so few requests should
    /// need it.
    fn to_parts(&self) -> Cow<'_, request::Parts>;
    /// Applies `edit` to the target and the headers. Like [`Self::to_parts`], it may copy them.
    fn edit_parts<T>(&mut self, edit: impl FnOnce(&mut request::Parts) -> T) -> T;
}

/// A response head.
pub(crate) trait ResponseParts: From<response::Parts> {
    type Headers: Headers;

    fn status(&self) -> StatusCode;
    /// Returns the upstream's reason phrase. It may be empty if that is the standard one.
    fn reason_phrase(&self) -> &[u8];
    fn headers(&self) -> &Self::Headers;
    fn headers_mut(&mut self) -> &mut Self::Headers;

    /// Prepares the status line for an HTTP/1.1 client.
    fn set_http11(&mut self);
}

/// A head of either path, with a body.
pub(crate) struct Message<H, B> {
    pub(crate) head: H,
    pub(crate) body: B,
}

impl<H: From<response::Parts>, B> From<http::Response<B>> for Message<H, B> {
    fn from(response: http::Response<B>) -> Self {
        let (head, body) = response.into_parts();
        Self { head: head.into(), body }
    }
}

impl Headers for HeaderMap {
    fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.iter().map(|(name, value)| (name.as_ref(), value.as_bytes()))
    }

    fn values_of(&self, name: HeaderName) -> impl Iterator<Item = &[u8]> {
        self.get_all(name).into_iter().map(HeaderValue::as_bytes)
    }

    fn set(&mut self, name: HeaderName, value: &HeaderValue) {
        self.insert(name, value.clone());
    }

    fn unset(&mut self, name: HeaderName) {
        self.remove(name);
    }

    fn unset_if(&mut self, matches: impl Fn(&[u8]) -> bool) {
        // Most messages have no match, in which case this does not allocate.
        let to_remove: Vec<HeaderName> = self.keys().filter(|name| matches(name.as_ref())).cloned().collect();
        for name in to_remove {
            self.remove(name);
        }
    }
}

impl Headers for Fields {
    fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.iter()
    }

    fn values_of(&self, name: HeaderName) -> impl Iterator<Item = &[u8]> {
        self.get_all(name)
    }

    fn set(&mut self, name: HeaderName, value: &HeaderValue) {
        self.insert(&name, value);
    }

    fn unset(&mut self, name: HeaderName) {
        self.remove(name.as_str());
    }

    fn unset_if(&mut self, matches: impl Fn(&[u8]) -> bool) {
        self.retain(|name| !matches(name));
    }
}

impl RequestParts for request::Parts {
    type Headers = HeaderMap;

    fn method(&self) -> &Method {
        &self.method
    }

    fn uri(&self) -> &Uri {
        &self.uri
    }

    fn uri_mut(&mut self) -> &mut Uri {
        &mut self.uri
    }

    fn version(&self) -> Version {
        self.version
    }

    fn headers(&self) -> &Self::Headers {
        &self.headers
    }

    fn headers_mut(&mut self) -> &mut Self::Headers {
        &mut self.headers
    }

    fn set_http11(&mut self) {
        self.version = Version::HTTP_11;
    }

    fn to_parts(&self) -> Cow<'_, Self> {
        Cow::Borrowed(self)
    }

    fn edit_parts<T>(&mut self, edit: impl FnOnce(&mut Self) -> T) -> T {
        edit(self)
    }
}

impl RequestParts for RequestHead {
    type Headers = Fields;

    fn method(&self) -> &Method {
        &self.method
    }

    fn uri(&self) -> &Uri {
        &self.uri
    }

    fn uri_mut(&mut self) -> &mut Uri {
        &mut self.uri
    }

    fn version(&self) -> Version {
        Version::HTTP_11
    }

    fn headers(&self) -> &Self::Headers {
        &self.fields
    }

    fn headers_mut(&mut self) -> &mut Self::Headers {
        &mut self.fields
    }

    /// This head has no other version.
    fn set_http11(&mut self) {}

    fn to_parts(&self) -> Cow<'_, request::Parts> {
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.method = self.method.clone();
        parts.uri = self.uri.clone();

        // The fields may hold an injected secret.
        parts.headers = with_wipe_on_free(|| self.fields.to_map());
        Cow::Owned(parts)
    }

    fn edit_parts<T>(&mut self, edit: impl FnOnce(&mut request::Parts) -> T) -> T {
        let mut parts = self.to_parts().into_owned();
        let output = edit(&mut parts);

        // The edit may have injected a secret.
        self.fields = with_wipe_on_free(|| self.fields.with_values(&parts.headers));
        self.uri = parts.uri;
        output
    }
}

impl ResponseParts for response::Parts {
    type Headers = HeaderMap;

    fn status(&self) -> StatusCode {
        self.status
    }

    fn reason_phrase(&self) -> &[u8] {
        self.extensions.get::<ReasonPhrase>().map_or(&[], ReasonPhrase::as_bytes)
    }

    fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    fn headers_mut(&mut self) -> &mut HeaderMap {
        &mut self.headers
    }

    fn set_http11(&mut self) {
        self.version = Version::HTTP_11;
        if self.status.canonical_reason().is_none() {
            self.extensions.get_or_insert(EMPTY_REASON_PHRASE);
        }
    }
}

impl ResponseParts for ResponseHead {
    type Headers = Fields;

    fn status(&self) -> StatusCode {
        self.status
    }

    fn reason_phrase(&self) -> &[u8] {
        self.reason()
    }

    fn headers(&self) -> &Fields {
        self.fields()
    }

    fn headers_mut(&mut self) -> &mut Fields {
        self.fields_mut()
    }

    /// This head has no other version.
    fn set_http11(&mut self) {}
}
