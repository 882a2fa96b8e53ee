//! The request target and method, as the policy sees them and as they are forwarded.
//!
//! A rule that restricts paths decides on the canonical path, and exactly that is forwarded. Under any other rule, the
//! target stays as the client sent it.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use http::{Method, Uri};
use nova_audit::Reason;
use nova_engine::method_guard::{self, INVALID_OVERRIDE, MethodError};
use nova_engine::path::{CanonicalPath, INVALID_PATH, MAX_PATH_LEN, PathError};
use nova_framing::{escape_target, unescape_target};
use percent_encoding::{CONTROLS, utf8_percent_encode};

use crate::audit::Record;
use crate::protocol::headers;
use crate::protocol::message::RequestParts;

/// Replaces the middle of a path that is too long for the audit log. No target contains a space.
const OMISSION: &str = " ... ";

/// The parts of a request that servers may interpret in several ways.
pub(crate) struct RequestTarget {
    pub path: CanonicalPath,
    /// The method that a header or query parameter asks the server to execute instead of the request's own.
    pub method_override: Option<&'static str>,
    /// The reason why `path` is not the canonical one.
    path_error: Option<PathError>,
}

impl RequestTarget {
    /// Reads the target and the method overrides of `head`. `*` is valid only for OPTIONS.
    ///
    /// # Errors
    /// [`Reason::BadPath`] if no rule can allow the target, or [`Reason::Unsupported`] if the method is never forwarded.
    pub(crate) fn parse(head: &impl RequestParts, record: &mut Record) -> Result<Self, Reason> {
        let method = head.method().as_str();
        method_guard::check(method, None).map_err(|_| Reason::Unsupported)?;

        let overrides = headers::method_overrides(head.headers());
        let query = head.uri().query().unwrap_or_default();
        let method_override = method_guard::method_override(method, overrides, query).unwrap_or(Some(INVALID_OVERRIDE));

        let target = origin_form(head.uri());
        if target == "*" && head.method() == Method::OPTIONS {
            return Ok(Self { path: CanonicalPath::asterisk(), method_override, path_error: None });
        }

        let error = match CanonicalPath::parse(target.as_bytes()) {
            Ok(path) => return Ok(Self { path, method_override, path_error: None }),
            Err(error) => error,
        };

        let Ok(path) = CanonicalPath::substitute(target.as_bytes(), error) else {
            record_path_error(error, head.uri(), record);
            return Err(Reason::BadPath);
        };
        Ok(Self { path, method_override, path_error: Some(error) })
    }

    /// Returns the path of `uri` as an object store reads it, if that differs from [`Self::path`].
    pub(crate) fn literal_alternative(&self, uri: &Uri) -> Option<CanonicalPath> {
        if self.path_error.is_some() { None } else { CanonicalPath::literal(origin_form(uri).as_bytes()) }
    }

    /// Returns whether the target is valid only for a server that treats it as an opaque key.
    pub(crate) fn is_literal(&self) -> bool {
        self.path_error.is_some() && !self.is_invalid()
    }

    fn is_invalid(&self) -> bool {
        self.path.path() == INVALID_PATH
    }

    /// Writes the method and the path to `record`.
    pub(crate) fn write_to(&self, head: &impl RequestParts, record: &mut Record) {
        if !self.is_invalid() {
            return record.set_request(head.method().as_str(), self.path.path());
        }

        let mut path = utf8_percent_encode(&unescape_target(head.uri().path()), CONTROLS).to_string();
        if path.len() > MAX_PATH_LEN {
            let kept = (MAX_PATH_LEN - OMISSION.len()) / 2;
            path.replace_range(kept..path.len() - kept, OMISSION);
        }

        record.set_request(head.method().as_str(), &path);
    }

    /// Adds to `record` what is wrong with the target or an override, if the policy denied it for that `reason`.
    pub(crate) fn explain(&self, reason: Reason, uri: &Uri, record: &mut Record) {
        match (reason, self.path_error) {
            (Reason::BadPath, Some(error)) => record_path_error(error, uri, record),
            (Reason::Malformed, _) if self.method_override == Some(INVALID_OVERRIDE) => {
                record.set_fault(MethodError::Override.to_string());
            }
            _ => {}
        }
    }

    /// Returns the target to forward for `uri`. `is_verbatim` tells whether the deciding rule restricts no path.
    ///
    /// # Errors
    /// Returns [`Reason::BadPath`] if the target is not a valid URI.
    pub(crate) fn to_forward(&self, uri: &Uri, is_verbatim: impl FnOnce() -> bool) -> Result<Uri, Reason> {
        let sent = origin_form(uri);
        let authorized = self.path.path_and_query();

        // An invalid target has no other form. Audit mode can allow one beside a rule that restricts no path.
        let is_kept = sent == authorized || self.is_invalid() || is_verbatim();
        let target = escape_target(if is_kept { &sent } else { authorized });

        match uri.path_and_query().filter(|own| own.as_str() == target) {
            // `as_str` also returns "/" for an empty path.
            Some(own) if target != "/" || uri.authority().is_none() => Ok(own.clone().into()),
            _ => Uri::try_from(&*target).map_err(|_| Reason::BadPath),
        }
    }
}

/// Returns the target of `uri` as the client sent it, without any scheme and authority.
fn origin_form(uri: &Uri) -> Cow<'_, str> {
    let target = unescape_target(uri.path_and_query().map_or("/", PathAndQuery::as_str));
    // `http://host?query` has an empty path.
    if target.starts_with('?') { Cow::Owned(format!("/{target}")) } else { target }
}

fn record_path_error(error: PathError, uri: &Uri, record: &mut Record) {
    record.set_detail(error.detail());
    record.set_fault(error.describe_with_position(origin_form(uri).as_bytes()));
}
