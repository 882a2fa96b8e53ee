//! The input of a decision as an audit line holds it.
//!
//! Most of an input stands in fields of the line that people read. What these imply is said here, once, for whoever writes lines
//! and for whoever reads them; the line's `input` is what has to be changed of that, as a JSON merge patch (RFC 7396). The line's
//! `input_hash` is of the whole input, so that nobody takes another one for it.

use std::cell::RefCell;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::OnceLock;

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use thiserror::Error;

use super::{Direction, Input, LOCAL_CA, Phase, Token};

/// The version of what is implied, in front of each hash. Lines without a hash are older: they hold the whole input.
const VERSION_PREFIX: &str = "2-";
/// How much of the SHA-256 stands in a line.
const HASH_LEN: usize = 8;
/// Who calls with a token, a certificate that names hosts, or one that names something else, as lines have it in `peer`.
const TOKEN_PREFIX: &str = "token:";
const DNS_PREFIX: &str = "dns:";
const CN_PREFIX: &str = "cn:";

thread_local! {
    static JSON_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Fields of an audit line that say something of its input, by their names. Empty: not there.
#[derive(Debug, Clone, Copy)]
pub struct AuditFields<'a> {
    /// `workload`
    pub workload: &'a str,
    /// `peer`
    pub peer: &'a str,
    /// `peer_ca`
    pub peer_ca: &'a str,
    /// The address in `src`.
    pub src: Option<IpAddr>,
    /// `dest_host`
    pub dest_host: &'a str,
    /// `dest_port`
    pub dest_port: u16,
    /// `method`
    pub method: &'a str,
    /// `path`
    pub path: &'a str,
}

/// What is left to say of an input beside the fields of its line. Serialises as a merge patch.
pub struct InputPatch<'a> {
    input: &'a Input,
    strings: [Option<&'a str>; Input::STRING_FIELDS.len()],
    port: Option<u16>,
    dns: Option<&'a str>,
    token: Option<(&'a str, &'a str)>,
}

/// Names an input without telling it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InputHash([u8; HASH_LEN]);

/// The hash of an input once it was asked for: many lines are about one remembered input. It is no part of the input, and not of
/// its copies, which may become others.
#[derive(Debug, Default)]
pub(super) struct CachedHash(OnceLock<InputHash>);

impl Clone for CachedHash {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for CachedHash {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CachedHash {}

impl Hash for CachedHash {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// Why the input of a line cannot be had.
#[derive(Debug, Error)]
pub enum AuditInputError {
    /// It was written by a release that implies something else.
    #[error("another release wrote it in a way that this one does not know")]
    UnsupportedVersion,
    /// What its fields say is no input.
    #[error("its fields are not those of a decision: {0}")]
    Input(#[from] serde_json::Error),
    /// What its fields say is not what was decided.
    #[error("its fields do not say what was decided: the hash of that is another one")]
    HashMismatch,
}

impl Input {
    /// What has to be said of this input beside `fields`, which say of it what they say.
    #[must_use]
    pub fn patch_against<'a>(&'a self, fields: &AuditFields<'a>) -> InputPatch<'a> {
        let src_ip = self.src_ip().filter(|text| fields.src.is_some() && text.parse().ok() == fields.src);
        let (direction, phase) = (self.direction(), self.phase());
        InputPatch {
            input: self,
            strings: Self::STRING_FIELDS.map(|name| implied_string(name, direction, phase, fields, src_ip)),
            port: implied_port(direction, fields),
            dns: implied_dns(direction, fields),
            token: implied_token(direction, phase, fields),
        }
    }

    /// The begin of the SHA-256 of this input as JSON.
    #[must_use]
    pub fn audit_hash(&self) -> InputHash {
        *self.0.hash.0.get_or_init(|| self.compute_hash())
    }

    fn compute_hash(&self) -> InputHash {
        JSON_BUFFER.with_borrow_mut(|buffer| {
            buffer.clear();
            // An input is texts and numbers: writing them to memory cannot fail.
            let _ = serde_json::to_writer(&mut *buffer, self);
            let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, buffer);
            let mut hash = [0; HASH_LEN];
            hash.copy_from_slice(&digest.as_ref()[..HASH_LEN]);
            InputHash(hash)
        })
    }

    /// The input of the decision that an audit line is about; none when no policy was asked.
    ///
    /// # Errors
    /// [`LineError`]: nothing is guessed.
    pub fn from_audit_record(record: &Value) -> Result<Option<Self>, AuditInputError> {
        let patch = &record["input"];
        let Some(hash) = record["input_hash"].as_str() else {
            return Ok(patch.is_object().then(|| Self::deserialize(patch)).transpose()?);
        };
        if !hash.starts_with(VERSION_PREFIX) {
            return Err(AuditInputError::UnsupportedVersion);
        }
        let mut full = implied_input(record)?;
        merge_patch(&mut full, patch);
        let input = Self::deserialize(full)?;
        if input.audit_hash().to_string() == hash { Ok(Some(input)) } else { Err(AuditInputError::HashMismatch) }
    }
}

impl InputPatch<'_> {
    /// Whether the fields say it all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changed_strings().next().is_none()
            && self.input.dest_port() == self.port
            && self.dns_is_implied()
            && self.token_is_implied()
            && self.input.features().is_empty()
    }

    fn changed_strings(&self) -> impl Iterator<Item = (&'static str, Option<&str>)> {
        let actual = self.input.string_fields().map(|text| text.map(|text| &**text));
        let fields = Input::STRING_FIELDS.into_iter().zip(actual).zip(self.strings);
        fields.filter_map(|((name, actual), implied)| (actual != implied).then_some((name, actual)))
    }

    fn dns_is_implied(&self) -> bool {
        match (self.input.peer_dns(), self.dns) {
            ([], None) => true,
            ([actual], Some(implied)) => **actual == *implied,
            _ => false,
        }
    }

    fn token_is_implied(&self) -> bool {
        match (self.input.token(), self.token) {
            (None, None) => true,
            (Some(actual), Some(implied)) => TokenPatch { actual, implied: Some(implied) }.is_empty(),
            _ => false,
        }
    }
}

impl Serialize for InputPatch<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, text) in self.changed_strings() {
            map.serialize_entry(name, &text)?;
        }
        if self.input.dest_port() != self.port {
            map.serialize_entry("dest_port", &self.input.dest_port())?;
        }
        if !self.dns_is_implied() {
            map.serialize_entry("peer_dns", &self.input.0.peer_dns)?;
        }
        if !self.token_is_implied() {
            let patch = self.input.token().map(|actual| TokenPatch { actual, implied: self.token });
            map.serialize_entry("jwt", &patch)?;
        }
        if !self.input.features().is_empty() {
            map.serialize_entry("can", self.input.features())?;
        }
        map.end()
    }
}

/// The same for a token, whose issuer and subject may be implied.
struct TokenPatch<'a> {
    actual: &'a Token,
    implied: Option<(&'a str, &'a str)>,
}

impl TokenPatch<'_> {
    fn issuer_is_implied(&self) -> bool {
        self.implied.is_some_and(|(issuer, _)| *self.actual.issuer == *issuer)
    }

    fn subject_is_implied(&self) -> bool {
        self.actual.subject.as_deref() == self.implied.map(|(_, subject)| subject)
    }

    fn is_empty(&self) -> bool {
        self.issuer_is_implied() && self.subject_is_implied() && self.actual.claims.is_empty()
    }
}

impl Serialize for TokenPatch<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if !self.issuer_is_implied() {
            map.serialize_entry("issuer", &self.actual.issuer)?;
        }
        if !self.subject_is_implied() {
            map.serialize_entry("subject", &self.actual.subject)?;
        }
        if !self.actual.claims.is_empty() {
            map.serialize_entry("claims", &self.actual.claims)?;
        }
        map.end()
    }
}

impl fmt::Display for InputHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{VERSION_PREFIX}{:016x}", u64::from_be_bytes(self.0))
    }
}

impl Serialize for InputHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// What the fields say of one of [`Input::TEXTS`].
fn implied_string<'a>(
    name: &str,
    direction: Direction,
    phase: Phase,
    fields: &AuditFields<'a>,
    src_ip: Option<&'a str>,
) -> Option<&'a str> {
    let (is_egress, is_request) = (direction == Direction::Egress, phase == Phase::Request);
    let by_certificate = !is_egress && !fields.peer.is_empty() && !fields.peer.starts_with(TOKEN_PREFIX);
    let (text, applies) = match name {
        "source" => (fields.workload, is_egress),
        "target" => (fields.workload, !is_egress),
        // The line of a connection has the port's name in the place of a host.
        "port" => (fields.dest_host, !is_egress && !is_request),
        "peer" => (fields.peer, by_certificate && fields.peer.starts_with("spiffe://")),
        "peer_ca" => (if fields.peer_ca.is_empty() { LOCAL_CA } else { fields.peer_ca }, by_certificate),
        "peer_cn" => return fields.peer.strip_prefix(CN_PREFIX).filter(|_| by_certificate),
        "src_ip" => (src_ip?, !is_egress),
        "dest_host" => (fields.dest_host, is_egress),
        "method" => (fields.method, is_request),
        "path" => (fields.path, is_request),
        _ => return None,
    };
    Some(text).filter(|text| applies && !text.is_empty())
}

fn implied_port(direction: Direction, fields: &AuditFields<'_>) -> Option<u16> {
    Some(fields.dest_port).filter(|port| direction == Direction::Egress && *port > 0)
}

fn implied_dns<'a>(direction: Direction, fields: &AuditFields<'a>) -> Option<&'a str> {
    fields.peer.strip_prefix(DNS_PREFIX).filter(|_| direction == Direction::Ingress)
}

/// Issuer and subject.
fn implied_token<'a>(direction: Direction, phase: Phase, fields: &AuditFields<'a>) -> Option<(&'a str, &'a str)> {
    let subject = fields.peer.strip_prefix(TOKEN_PREFIX)?;
    (direction == Direction::Ingress && phase == Phase::Request).then_some((fields.peer_ca, subject))
}

/// What the fields of a line say of its input, as that would say it.
fn implied_input(record: &Value) -> Result<Value, AuditInputError> {
    let direction = Direction::deserialize(&record["direction"])?;
    let phase = Phase::deserialize(&record["phase"])?;
    let text = |name: &str| record[name].as_str().unwrap_or_default();
    let src: Option<std::net::SocketAddr> = text("src").parse().ok();
    let src_ip = src.map(|src| src.ip().to_canonical().to_string());
    let fields = AuditFields {
        workload: text("workload"),
        peer: text("peer"),
        peer_ca: text("peer_ca"),
        src: src.map(|src| src.ip()),
        dest_host: text("dest_host"),
        dest_port: record["dest_port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or_default(),
        method: text("method"),
        path: text("path"),
    };
    let mut full = Map::new();
    full.insert("direction".to_owned(), record["direction"].clone());
    full.insert("phase".to_owned(), record["phase"].clone());
    let text = |name: &str| implied_string(name, direction, phase, &fields, src_ip.as_deref());
    full.extend(Input::STRING_FIELDS.into_iter().filter_map(|name| Some((name.to_owned(), text(name)?.into()))));
    if let Some(port) = implied_port(direction, &fields) {
        full.insert("dest_port".to_owned(), port.into());
    }
    if let Some(name) = implied_dns(direction, &fields) {
        full.insert("peer_dns".to_owned(), vec![name].into());
    }
    if let Some((issuer, subject)) = implied_token(direction, phase, &fields) {
        full.insert("jwt".to_owned(), serde_json::json!({"issuer": issuer, "subject": subject}));
    }
    Ok(full.into())
}

/// RFC 7396, section 2.
fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else { return };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(target) = target else { return };
    for (name, change) in patch {
        match change {
            Value::Null => _ = target.remove(name),
            Value::Object(_) => merge_patch(target.entry(name.clone()).or_insert(Value::Null), change),
            other => _ = target.insert(name.clone(), other.clone()),
        }
    }
}

#[cfg(test)]
mod tests;
