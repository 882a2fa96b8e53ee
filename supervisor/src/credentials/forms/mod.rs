//! Injects a credential into a request head, without I/O. [`BodyAction`] tells the caller whether the body also needs
//! processing.
//!
//! The order matters: first remove the app's own value at the injection point, then check the rest for placeholders,
//! then insert the credential. A value is thus never mistaken for a placeholder, nor sent alongside one.

mod substitute;

use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Uri, header};
use nova_engine::data::{BodyKind, CredentialForm};
use percent_encoding::percent_decode_str;
use zeroize::Zeroizing;

use self::substitute::Substitution;
use super::error::InjectionError;
use super::placeholder::{self, Replacement};
use super::sigv4::{self, ChunkSigner, PayloadHash};
use super::{Credential, encode};
use crate::protocol::headers::remove_all_spellings;

/// Bytes that replacing placeholders may add to a body. That memory is allocated at once, without the client sending it.
const MAX_BODY_GROWTH: usize = 1024 * 1024;
/// Maximum head size in bytes after placeholder substitution.
const MAX_HEAD_LEN: usize = 72 * 1024;
/// The longest request target that the `http` crate can represent.
const MAX_TARGET_LEN: usize = 65_534;

/// A credential that a rule grants, with its declared form.
pub struct GrantedCredential {
    pub credential: Arc<Credential>,
    pub form: CredentialForm,
}

impl GrantedCredential {
    /// Returns whether a successful [`Injection::apply`] puts this credential into `head`.
    pub(crate) fn is_used_by(&self, head: &Parts) -> bool {
        let name = self.form.placeholder(self.credential.name());
        !matches!(self.form, CredentialForm::Placeholder(_)) || placeholder::is_in_head(head, name)
    }
}

/// The injection of a rule's credentials into one request.
#[derive(Clone, Copy)]
pub struct Injection<'a> {
    pub credential: &'a Credential,
    pub form: &'a CredentialForm,
    /// Further placeholders to replace in the head, if `form` is a placeholder.
    pub additional: &'a [GrantedCredential],
    /// The signing time for SigV4.
    pub now: SystemTime,
}

/// The processing that the body needs before the request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyAction {
    /// Forward it unchanged.
    Pass,
    /// Stream it through [`Injection::chunk_signer`].
    SignChunks,
    /// Buffer it, then call [`Injection::substitute_body`].
    Substitute(BodyKind),
    /// Buffer it, then call [`Injection::sign`].
    Sign,
}

impl BodyAction {
    /// Returns the action that [`Injection::apply`] will return for a token, which does not depend on its value.
    ///
    /// # Errors
    /// Fails if the body cannot be signed.
    pub(crate) fn for_token(form: &CredentialForm, head: &Parts) -> Result<Self, InjectionError> {
        let CredentialForm::Sigv4 { service, .. } = form else { return Ok(Self::Pass) };
        Ok(Self::for_payload(sigv4::payload_hash(&head.headers, service)?.as_ref()))
    }

    fn for_payload(hash: Option<&PayloadHash>) -> Self {
        match hash {
            Some(hash) if hash.has_signed_chunks() => Self::SignChunks,
            Some(_) => Self::Pass,
            None => Self::Sign,
        }
    }

    /// Returns whether the entire body must be read before the request is sent.
    pub(crate) fn requires_buffering(self) -> bool {
        matches!(self, Self::Substitute(_) | Self::Sign)
    }
}

impl Injection<'_> {
    /// Returns whether `form` is one that a policy may declare and the credential's value is valid for it.
    pub(crate) fn is_compatible(credential: &Credential, form: &CredentialForm) -> bool {
        let is_header =
            |name: &String| CredentialForm::is_allowed_header(name) && HeaderName::from_bytes(name.as_bytes()).is_ok();
        let text = credential.value.text();

        // Servers disagree on how to interpret header bytes outside printable ASCII.
        let is_printable = text.is_some_and(|text| text.iter().all(|byte| (b' '..=b'~').contains(byte)));
        match form {
            CredentialForm::Header { header } => is_header(header) && is_printable,
            CredentialForm::Bearer => is_printable,
            CredentialForm::Query { .. } => text.is_some(),
            CredentialForm::Basic => text.is_some_and(|text| text.contains(&b':')),
            CredentialForm::Sigv4 { .. } => credential.value.keys().is_some(),
            CredentialForm::Placeholder(points) => {
                points.header.iter().all(is_header) && (is_printable || points.header.is_empty() && text.is_some())
            }
            CredentialForm::Svid | CredentialForm::Certificate => false,
        }
    }

    /// Returns whether [`Self::substitute_body`] puts the value into `body`.
    pub(crate) fn is_used_by_body(&self, body: &[u8]) -> bool {
        placeholder::is_in(body, self.form.placeholder(self.credential.name()))
    }

    /// Injects the credential into `head` and returns the processing that the body needs.
    ///
    /// # Errors
    /// Fails if the value does not fit its form, the request has a stray placeholder or an unsupported body, or the
    /// head would become too large.
    pub fn apply(&self, head: &mut Parts) -> Result<BodyAction, InjectionError> {
        if !Self::is_compatible(self.credential, self.form) {
            return Err(InjectionError::Form);
        }

        let text = self.credential.value.text().unwrap_or_default();
        match self.form {
            CredentialForm::Header { header } => {
                let name = HeaderName::from_bytes(header.as_bytes()).map_err(|_| InjectionError::Form)?;
                replace_header(head, name, || encode::secret_header(b"", text))
            }
            CredentialForm::Bearer => {
                replace_header(head, header::AUTHORIZATION, || encode::secret_header(b"Bearer ", text))
            }
            CredentialForm::Basic => replace_header(head, header::AUTHORIZATION, || {
                encode::secret_header(b"Basic ", Zeroizing::new(STANDARD.encode(text)).as_bytes())
            }),
            CredentialForm::Query { parameter } => replace_parameter(head, parameter, text),
            CredentialForm::Placeholder(points) => {
                substitute::substitute_head(head, &self.substitutions()?)?;
                substitute::body_action(&head.headers, points)
            }
            CredentialForm::Sigv4 { service, .. } => self.prepare_signature(head, service),
            CredentialForm::Svid | CredentialForm::Certificate => Err(InjectionError::Form),
        }
    }

    /// Replaces the placeholders in a buffered body and updates `Content-Length`.
    ///
    /// # Errors
    /// Fails if the result would be longer than `limit` bytes, or more than 1 MiB longer than `body`.
    pub fn substitute_body(
        &self,
        head: &mut Parts,
        kind: BodyKind,
        body: Vec<u8>,
        limit: usize,
    ) -> Result<Bytes, InjectionError> {
        let value = encode::for_body(kind, self.credential.value.text().ok_or(InjectionError::Form)?);
        let limit = limit.min(body.len() + MAX_BODY_GROWTH);
        let replacement = Replacement { name: self.form.placeholder(self.credential.name()), value: &value };
        let substituted =
            placeholder::substitute(&body, &[replacement], limit).map_err(|_| InjectionError::BodySize)?;
        let substituted = substituted.map_or_else(|| Bytes::from(body), Bytes::from_owner);
        set_length(head, substituted.len());
        Ok(substituted)
    }

    /// Signs a request whose body has been buffered. Fails if the credential is not of the `sigv4` form.
    pub fn sign(&self, head: &mut Parts, body: &[u8]) -> Result<(), InjectionError> {
        set_length(head, body.len());
        self.sign_payload(head, &PayloadHash::from_body(body))
    }

    /// Creates the signer for the body of a request whose `head` has been signed.
    ///
    /// # Errors
    /// Fails if the credential or the head is not of the `sigv4` form.
    pub fn chunk_signer(&self, head: &Parts) -> Result<ChunkSigner, InjectionError> {
        self.credential.value.keys().and_then(|keys| ChunkSigner::new(&head.headers, keys)).ok_or(InjectionError::Form)
    }

    fn substitutions(&self) -> Result<Vec<Substitution<'_>>, InjectionError> {
        let mut substitutions = vec![Substitution::new(self.credential, self.form)?];
        for GrantedCredential { credential, form } in self.additional {
            substitutions.push(Substitution::new(credential, form)?);
        }
        Ok(substitutions)
    }

    fn sign_payload(&self, head: &mut Parts, payload: &PayloadHash) -> Result<(), InjectionError> {
        let Some(keys) = self.credential.value.keys() else { return Err(InjectionError::Form) };
        let CredentialForm::Sigv4 { region, service } = self.form else { return Err(InjectionError::Form) };
        sigv4::sign(head, payload, keys, region, service, self.now).ok_or(InjectionError::Form)
    }

    fn prepare_signature(&self, head: &mut Parts, service: &str) -> Result<BodyAction, InjectionError> {
        for name in &sigv4::REPLACED_HEADERS {
            remove_all_spellings(&mut head.headers, name);
        }

        if let Some(query) = head.uri.query().and_then(sigv4::without_presignature) {
            let path = head.uri.path().to_owned();
            set_target(head, &[&path, if query.is_empty() { "" } else { "?" }, &query])?;
        }

        reject_placeholders(head)?;
        let payload = sigv4::payload_hash(&head.headers, service)?;
        if let Some(payload) = &payload {
            self.sign_payload(head, payload)?;
        }

        Ok(BodyAction::for_payload(payload.as_ref()))
    }
}

pub(super) fn reject_placeholders(head: &Parts) -> Result<(), InjectionError> {
    if placeholder::find_in_head(head).is_some() { Err(InjectionError::Placeholder) } else { Ok(()) }
}

fn replace_header(
    head: &mut Parts,
    name: HeaderName,
    value: impl FnOnce() -> Result<HeaderValue, InjectionError>,
) -> Result<BodyAction, InjectionError> {
    remove_all_spellings(&mut head.headers, &name);
    reject_placeholders(head)?;
    head.headers.insert(name, value()?);
    Ok(BodyAction::Pass)
}

/// Sets `Content-Length` for a buffered body and removes `Trailer`. A request without a body, such as a GET, gets no
/// length.
fn set_length(head: &mut Parts, length: usize) {
    head.headers.remove(header::TRAILER);
    if length > 0 || head.headers.contains_key(header::CONTENT_LENGTH) {
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
}

fn replace_parameter(head: &mut Parts, parameter: &str, text: &[u8]) -> Result<BodyAction, InjectionError> {
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let other_params: Vec<&str> =
        query.split('&').filter(|pair| !pair.is_empty() && !is_parameter(pair, parameter)).collect();
    let rest = other_params.join("&");

    if placeholder::find_in_headers(&head.headers).is_some()
        || contains_placeholder(path)
        || contains_placeholder(&rest)
    {
        return Err(InjectionError::Placeholder);
    }

    let escaped = encode::for_query(text);
    let escaped = std::str::from_utf8(&escaped).map_err(|_| InjectionError::Form)?;
    let separator = if rest.is_empty() { "" } else { "&" };
    set_target(head, &[path, "?", &rest, separator, parameter, "=", escaped])?;
    Ok(BodyAction::Pass)
}

pub(super) fn is_parameter(pair: &str, parameter: &str) -> bool {
    let name = pair.split('=').next().unwrap_or_default();
    percent_decode_str(name).eq(parameter.bytes())
}

fn contains_placeholder(text: &str) -> bool {
    placeholder::first_name(text.as_bytes()).is_some()
        || (text.contains('%') && placeholder::first_name(&percent_decode_str(text).collect::<Vec<_>>()).is_some())
}

/// Sets the request target. Like secret header values, it is zeroized when the request is dropped.
pub(super) fn set_target(head: &mut Parts, parts: &[&str]) -> Result<(), InjectionError> {
    let length = parts.iter().map(|part| part.len()).sum();
    if length > MAX_TARGET_LEN {
        return Err(InjectionError::HeadSize);
    }

    let mut target = Zeroizing::new(Vec::with_capacity(length));
    for part in parts {
        target.extend_from_slice(part.as_bytes());
    }

    let mut uri = std::mem::take(&mut head.uri).into_parts();
    uri.path_and_query =
        Some(PathAndQuery::from_maybe_shared(Bytes::from_owner(target)).map_err(|_| InjectionError::Form)?);
    head.uri = Uri::from_parts(uri).map_err(|_| InjectionError::Form)?;
    Ok(())
}

#[cfg(test)]
mod tests;
