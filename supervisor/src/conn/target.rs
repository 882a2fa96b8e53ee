//! Request path canonicalization. Only the canonical path and the unmodified method are authorized and forwarded.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use http::{Method, Uri};
use nova_audit::Reason;
use nova_engine::method_guard;
use nova_engine::path::CanonicalPath;
use nova_framing::unescape_target;

use crate::audit::Record;

/// Returns the canonical path of `uri`, noting any parse error in `record`. `*` is valid only for OPTIONS.
///
/// # Errors
/// [`Reason::BadPath`] if the path is invalid, or [`Reason::Unsupported`] if the method is never forwarded.
pub fn canonical_path(method: &Method, uri: &Uri, record: &mut Record) -> Result<CanonicalPath, Reason> {
    method_guard::check(method.as_str(), None).map_err(|_| Reason::Unsupported)?;
    let target = origin_form(uri);
    if target == "*" {
        return if method == Method::OPTIONS { Ok(CanonicalPath::asterisk()) } else { Err(Reason::BadPath) };
    }

    CanonicalPath::parse(target.as_bytes()).map_err(|error| {
        record.set_detail(error.detail());
        record.set_fault(error.describe_with_position(target.as_bytes()));
        Reason::BadPath
    })
}

/// Returns the path of `uri` as an object store reads it, if that differs from [`canonical_path`].
pub fn literal_path(method: &Method, uri: &Uri) -> Option<CanonicalPath> {
    let path = CanonicalPath::literal(origin_form(uri).as_bytes())?;
    method_guard::check(method.as_str(), None).ok()?;
    Some(path)
}

fn origin_form(uri: &Uri) -> Cow<'_, str> {
    let target = unescape_target(uri.path_and_query().map_or("/", PathAndQuery::as_str));
    // `http://host?query` has an empty path.
    if target.starts_with('?') { Cow::Owned(format!("/{target}")) } else { target }
}
