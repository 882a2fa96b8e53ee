//! Parsing of request authorities, cached per connection because clients usually repeat the same one.

use std::cell::RefCell;
use std::rc::Rc;

use http::HeaderValue;
use nova_audit::Reason;
use nova_model::host::Authority;

/// A request authority in raw, parsed and canonical form.
pub(crate) struct ParsedAuthority {
    raw: HeaderValue,
    pub authority: Authority,
    /// The canonical form, as forwarded in `Host`.
    pub canonical: HeaderValue,
}

impl ParsedAuthority {
    fn parse(raw: &[u8]) -> Result<Self, Reason> {
        let text = std::str::from_utf8(raw).map_err(|_| Reason::BadDestination)?;
        let authority = Authority::parse(text).map_err(|_| Reason::BadDestination)?;
        let canonical = HeaderValue::from_str(&authority.to_string()).map_err(|_| Reason::BadDestination)?;
        // Copy the bytes so that the cache does not keep a read buffer alive for the whole connection.
        let raw = HeaderValue::from_bytes(raw).map_err(|_| Reason::BadDestination)?;
        Ok(Self { raw, authority, canonical })
    }

    /// Returns whether the authority was received as exactly these bytes.
    pub(crate) fn matches_raw(&self, raw: &[u8]) -> bool {
        self.raw.as_bytes() == raw
    }
}

/// A single-entry cache of a connection's most recent authority.
#[derive(Default)]
pub(crate) struct AuthorityCache(RefCell<Option<Rc<ParsedAuthority>>>);

impl AuthorityCache {
    /// Parses an authority, reusing the cached result if the bytes are identical.
    pub(crate) fn get_or_parse(&self, raw: &[u8]) -> Result<Rc<ParsedAuthority>, Reason> {
        let mut last = self.0.borrow_mut();
        if let Some(cached) = last.as_ref().filter(|last| last.matches_raw(raw)) {
            return Ok(Rc::clone(cached));
        }
        Ok(Rc::clone(last.insert(Rc::new(ParsedAuthority::parse(raw)?))))
    }
}
