//! The canonical path of a request: the only form that is decided and forwarded, together with the method as it stands.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use http::{Method, Uri};
use nova_engine::never;
use nova_engine::path::CanonicalPath;

use crate::audit::Record;
use crate::protocol::framing::unescape_target;
use crate::reason::Reason;

/// The canonical path of a target; `*` is for OPTIONS alone. The record gets what is wrong with it.
///
/// # Errors
/// [`Reason::BadPath`]; [`Reason::Unsupported`] for methods that are never carried.
pub fn canonical_path(method: &Method, uri: &Uri, record: &mut Record) -> Result<CanonicalPath, Reason> {
    never::check(method.as_str(), None).map_err(|_| Reason::Unsupported)?;
    let target = origin_form(uri);
    if target == "*" {
        return if method == Method::OPTIONS { Ok(CanonicalPath::asterisk()) } else { Err(Reason::BadPath) };
    }
    CanonicalPath::parse(target.as_bytes()).map_err(|error| {
        record.set_detail(error.code());
        record.set_fault(error.describe_with_position(target.as_bytes()));
        Reason::BadPath
    })
}

/// Returns the path of `uri` as an object store reads it, if that differs from [`canonical_path`].
#[must_use]
pub fn literal_path(method: &Method, uri: &Uri) -> Option<CanonicalPath> {
    CanonicalPath::literal(origin_form(uri).as_bytes()).filter(|_| never::check(method.as_str(), None).is_ok())
}

fn origin_form(uri: &Uri) -> Cow<'_, str> {
    let target = unescape_target(uri.path_and_query().map_or("/", PathAndQuery::as_str));
    // `http://host?query` leaves the path out.
    if target.starts_with('?') { Cow::Owned(format!("/{target}")) } else { target }
}
