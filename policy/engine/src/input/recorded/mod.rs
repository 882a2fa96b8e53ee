//! Compact encoding of a policy input in an audit record.
//!
//! Most of an input is implied by the record's human-readable fields. This module defines that mapping once, for both
//! writers and readers. The record's `input` field holds the remaining differences as a JSON merge patch (RFC 7396),
//! and `input_hash` covers the full input so that a wrong reconstruction is detected.

mod template;

use std::cell::RefCell;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::OnceLock;

use aws_lc_rs::digest::{self, Digest, SHA256};
use nova_audit::{Direction, NetworkRecord, Phase};
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value, json};
use thiserror::Error;

pub use self::template::InputTemplate;
use super::{Input, LOCAL_CA, Token};

/// Version of the field mapping, prefixed to each hash.
const VERSION_PREFIX: &str = "2-";
/// Number of SHA-256 bytes kept in a record.
const HASH_LEN: usize = 8;
/// Prefixes of the record's `peer` field for callers identified by token, DNS name or common name.
const TOKEN_PREFIX: &str = "token:";
const DNS_PREFIX: &str = "dns:";
const CN_PREFIX: &str = "cn:";

thread_local! {
    static JSON_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The audit record fields that imply parts of the input. An empty string means that the field is absent.
#[derive(Debug, Clone, Copy)]
pub struct AuditFields<'a> {
    /// ID of the workload whose rules applied.
    pub workload: &'a str,
    /// Tenant of that workload.
    pub tenant: &'a str,
    /// The caller: a SPIFFE ID, or a name prefixed with `token:`, `dns:` or `cn:`.
    pub peer: &'a str,
    /// Name of the CA that verified the caller, or the token issuer.
    pub peer_ca: &'a str,
    /// The IP address of the `src` field.
    pub src: Option<IpAddr>,
    /// Destination host, or the port name for an ingress connection.
    pub dest_host: &'a str,
    /// Destination port, or 0 if absent.
    pub dest_port: u16,
    /// HTTP request method.
    pub method: &'a str,
    /// HTTP request path.
    pub path: &'a str,
    /// Method of the MCP message.
    pub mcp_method: &'a str,
    /// Name of the MCP tool.
    pub mcp_tool: &'a str,
}

/// The parts of an input that its audit record's fields do not imply. Serializes as a JSON merge patch.
pub struct InputPatch<'a> {
    input: &'a Input,
    strings: [Option<&'a str>; Input::STRING_FIELDS.len()],
    port: Option<u16>,
    dns: Option<&'a str>,
    token: Option<(&'a str, &'a str)>,
}

/// A truncated SHA-256 digest that identifies an input without revealing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InputHash([u8; HASH_LEN]);

/// Lazily computed hash of an input, since many records refer to the same cached input.
///
/// Ignored by `Eq` and `Hash`. Reset on clone, because the clone may be modified.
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

/// An error reconstructing the input from an audit record.
#[derive(Debug, Error)]
pub enum AuditInputError {
    /// The record uses an unknown version of the field mapping.
    #[error("audit record was written by another release in an unsupported format")]
    UnsupportedVersion,
    /// The record's fields do not form a valid input.
    #[error("audit record does not contain a valid input: {0}")]
    Input(#[from] serde_json::Error),
    /// The reconstructed input does not match the record's hash.
    #[error("audit record does not match its input_hash")]
    HashMismatch,
}

impl Input {
    /// Returns the patch that turns the input implied by `fields` into this one.
    pub fn patch_against<'a>(&'a self, fields: &AuditFields<'a>) -> InputPatch<'a> {
        let src_ip = self.src_ip().filter(|text| fields.src.is_some() && text.parse().ok() == fields.src);
        let direction = self.direction();
        let phase = self.phase();

        let workload = self.workload();
        let name = workload.strip_prefix(fields.tenant).and_then(|rest| rest.strip_prefix('/'));
        let key = if name == Some(fields.workload) { workload } else { "" };
        let fields = &AuditFields { workload: if fields.tenant.is_empty() { fields.workload } else { key }, ..*fields };
        InputPatch {
            input: self,
            strings: implied_strings(direction, phase, fields, src_ip),
            port: implied_port(direction, fields),
            dns: implied_dns(direction, fields),
            token: implied_token(direction, phase, fields),
        }
    }

    /// Returns the truncated SHA-256 digest of this input's JSON form.
    pub fn audit_hash(&self) -> InputHash {
        *self.0.hash.0.get_or_init(|| self.compute_hash())
    }

    fn compute_hash(&self) -> InputHash {
        JSON_BUFFER.with_borrow_mut(|buffer| {
            buffer.clear();
            self.write_json(buffer);
            InputHash::truncate(&digest::digest(&SHA256, buffer))
        })
    }

    fn write_json(&self, buffer: &mut Vec<u8>) {
        // Serializing strings and numbers to memory cannot fail.
        let _ = serde_json::to_writer(buffer, self);
    }

    /// Reconstructs the input from an audit record. Returns `None` if no policy was evaluated.
    ///
    /// # Errors
    /// Returns [`AuditInputError`] unless the input can be reconstructed exactly.
    pub fn from_audit_record(record: &NetworkRecord) -> Result<Option<Self>, AuditInputError> {
        let Some(hash) = record.input_hash.as_deref() else {
            return if record.input.is_none() { Ok(None) } else { Err(AuditInputError::HashMismatch) };
        };

        if !hash.starts_with(VERSION_PREFIX) {
            return Err(AuditInputError::UnsupportedVersion);
        }

        let mut full = implied_input(record)?;
        if let Some(input) = &record.input {
            merge_patch(&mut full, input.patch());
        }

        let input = Self::deserialize(full)?;
        if input.audit_hash().to_string() == hash { Ok(Some(input)) } else { Err(AuditInputError::HashMismatch) }
    }
}

impl InputPatch<'_> {
    /// Returns whether the record's fields imply the whole input.
    pub fn is_empty(&self) -> bool {
        self.changed_strings().next().is_none()
            && self.input.dest_port() == self.port
            && self.dns_is_implied()
            && self.input.peer_pod().is_none()
            && self.token_is_implied()
            && self.input.0.carries.is_none()
    }

    fn changed_strings(&self) -> impl Iterator<Item = (&'static str, Option<&str>)> {
        let actual = self.input.string_fields().into_iter().map(|text| text.map(|text| &**text));
        let fields = Input::STRING_FIELDS.iter().zip(actual).zip(&self.strings);
        fields.filter_map(|((name, actual), implied)| (actual != *implied).then_some((*name, actual)))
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
        if let Some(pod) = self.input.peer_pod() {
            map.serialize_entry("peer_pod", pod)?;
        }

        if !self.token_is_implied() {
            let patch = self.input.token().map(|actual| TokenPatch { actual, implied: self.token });
            map.serialize_entry("jwt", &patch)?;
        }

        if let Some(content) = &self.input.0.carries {
            map.serialize_entry("carries", content)?;
        }

        map.end()
    }
}

/// The merge patch for a token, whose issuer and subject may be implied.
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

impl InputHash {
    fn truncate(digest: &Digest) -> Self {
        let mut hash = [0; HASH_LEN];
        hash.copy_from_slice(&digest.as_ref()[..HASH_LEN]);
        Self(hash)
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

/// Returns the implied values of [`Input::STRING_FIELDS`].
fn implied_strings<'a>(
    direction: Direction,
    phase: Phase,
    fields: &AuditFields<'a>,
    src_ip: Option<&'a str>,
) -> [Option<&'a str>; Input::STRING_FIELDS.len()] {
    let is_egress = direction == Direction::Egress;
    let is_request = phase == Phase::Request;
    let by_certificate = !is_egress && !fields.peer.is_empty() && !fields.peer.starts_with(TOKEN_PREFIX);
    let when = |applies: bool, text: &'a str| (applies && !text.is_empty()).then_some(text);
    let source = when(is_egress, fields.workload);
    let target = when(!is_egress, fields.workload);

    // Connection records carry the port name in `dest_host`.
    let port = when(!is_egress && !is_request, fields.dest_host);
    let peer = when(by_certificate && fields.peer.starts_with("spiffe://"), fields.peer);
    let peer_ca = when(by_certificate, if fields.peer_ca.is_empty() { LOCAL_CA } else { fields.peer_ca });
    let peer_cn = if by_certificate { fields.peer.strip_prefix(CN_PREFIX) } else { None };
    let src_ip = when(!is_egress, src_ip.unwrap_or_default());
    let dest_host = when(is_egress, fields.dest_host);
    let method = when(is_request, fields.method);
    let path = when(is_request, fields.path);
    let mcp_method = when(is_request, fields.mcp_method);
    let mcp_tool = when(is_request, fields.mcp_tool);
    [
        source, target, port, peer, peer_ca, peer_cn, src_ip, dest_host, None, None, method, None, path, None,
        mcp_method, mcp_tool,
    ]
}

fn implied_port(direction: Direction, fields: &AuditFields<'_>) -> Option<u16> {
    Some(fields.dest_port).filter(|port| direction == Direction::Egress && *port > 0)
}

fn implied_dns<'a>(direction: Direction, fields: &AuditFields<'a>) -> Option<&'a str> {
    if direction == Direction::Ingress { fields.peer.strip_prefix(DNS_PREFIX) } else { None }
}

/// Returns the implied token issuer and subject.
fn implied_token<'a>(direction: Direction, phase: Phase, fields: &AuditFields<'a>) -> Option<(&'a str, &'a str)> {
    let subject = fields.peer.strip_prefix(TOKEN_PREFIX)?;
    (direction == Direction::Ingress && phase == Phase::Request).then_some((fields.peer_ca, subject))
}

/// Builds the JSON input that a record's fields imply.
fn implied_input(record: &NetworkRecord) -> Result<Value, AuditInputError> {
    let direction = Direction::deserialize(json!(record.direction))?;
    let phase = Phase::deserialize(json!(record.phase))?;
    let src: Option<std::net::SocketAddr> = record.src.parse().ok();
    let src_ip = src.map(|src| src.ip().to_canonical().to_string());
    let tenant = &record.tenant;

    let name = &record.workload;
    let workload = if tenant.is_empty() { name.to_owned() } else { format!("{tenant}/{name}") };
    let fields = AuditFields {
        workload: &workload,
        tenant,
        peer: &record.peer,
        peer_ca: &record.peer_ca,
        src: src.map(|src| src.ip()),
        dest_host: &record.dest_host,
        dest_port: record.dest_port.unwrap_or_default(),
        method: &record.method,
        path: &record.path,
        mcp_method: &record.mcp_method,
        mcp_tool: &record.mcp_tool,
    };

    let mut full = Map::new();
    full.insert("direction".to_owned(), json!(direction));
    full.insert("phase".to_owned(), json!(phase));
    let strings = Input::STRING_FIELDS.into_iter().zip(implied_strings(direction, phase, &fields, src_ip.as_deref()));
    full.extend(strings.filter_map(|(name, text)| Some((name.to_owned(), text?.into()))));

    if let Some(port) = implied_port(direction, &fields) {
        full.insert("dest_port".to_owned(), port.into());
    }
    if let Some(name) = implied_dns(direction, &fields) {
        full.insert("peer_dns".to_owned(), vec![name].into());
    }
    if let Some((issuer, subject)) = implied_token(direction, phase, &fields) {
        full.insert("jwt".to_owned(), json!({"issuer": issuer, "subject": subject}));
    }

    Ok(full.into())
}

/// Applies a JSON merge patch (RFC 7396, section 2).
fn merge_patch(target: &mut Value, patch: &Map<String, Value>) {
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }

    let Value::Object(target) = target else { return };
    for (name, change) in patch {
        match change {
            Value::Null => _ = target.remove(name),
            Value::Object(change) => merge_patch(target.entry(name.clone()).or_insert(Value::Null), change),
            other => _ = target.insert(name.clone(), other.clone()),
        }
    }
}

#[cfg(test)]
mod tests;
