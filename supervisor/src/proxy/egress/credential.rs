//! Credential injection, the last step before a permitted request is sent.
//!
//! A request whose permit grants no credential is rejected if its head contains a placeholder, regardless of
//! destination. Errors are denial reasons, whose detail is added to the audit record.

use std::slice;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, header};
use nova_audit::{DetailCode, Reason};
use tokio::sync::OwnedSemaphorePermit;

use super::GuestConnection;
use super::filter::Refusal;
use crate::audit::Record;
use crate::authz::{GrantedToken, Permit};
use crate::conn::body::{BufferBodyError, RequestBody};
use crate::credentials::{
    BodyAction, GrantedCredential, Injection, InjectionError, Secret, SentToken, TokenEntry, find_in_head,
};
use crate::dial::OutboundRequest;
use crate::protocol::message::{Headers, Message, RequestParts};
use crate::proxy::copy::ForwardRequest;

const PLACEHOLDER_MESSAGE: &str = "the request has a secret's placeholder that is not replaced for this host, or not \
    in this header or parameter; if the app has saved the placeholder, check that the workload still has that secret";
const OTHER_RULE_MESSAGE: &str = "the request has a secret's placeholder, but no rule allows this request or tool with \
    that secret; send it without the placeholder, or have a rule allow it";
const PLAINTEXT_MESSAGE: &str =
    "the request has a secret's placeholder, but secrets are sent only over TLS; use https://";

/// A request body that injection may still have to process.
enum PendingBody {
    Streamed(RequestBody),
    Buffered { bytes: Vec<u8>, buffer_permit: OwnedSemaphorePermit },
}

/// The token for one request.
struct CachedToken {
    granted: GrantedCredential,
    sent: SentToken,
}

/// Injects the permit's stored values into the request head and returns the processing that the body still needs.
///
/// `head` must be final. Only [`complete_injection`] may modify it afterwards. `refusal` is the filter of a preferred
/// rule that the request has failed.
pub(super) fn inject(
    permit: &Permit,
    head: &mut impl RequestParts,
    body: RequestBody,
    refusal: Option<&Refusal>,
    record: &mut Record,
) -> Result<(RequestBody, BodyAction), Reason> {
    if let Some(certificate) = permit.certificate() {
        record.mark_injected(certificate.name());
    }
    if let Some(token) = permit.token() {
        let body_action = head.edit_parts(|head| BodyAction::for_token(&token.form, head));
        return Ok((body, body_action.map_err(|error| reject(error, record))?));
    }

    let Some(injection) = injection_for(permit.credentials()) else {
        require_no_placeholder(permit, head, refusal, record)?;
        return Ok((body, BodyAction::Pass));
    };

    let injected = head.edit_parts(|head| inject_stored(permit, injection, head, body, record));
    injected.map_err(|error| reject(error, record))
}

fn inject_stored(
    permit: &Permit,
    injection: Injection<'_>,
    head: &mut Parts,
    body: RequestBody,
    record: &mut Record,
) -> Result<(RequestBody, BodyAction), InjectionError> {
    for granted in permit.credentials().iter().filter(|granted| granted.is_used_by(head)) {
        record.mark_injected(granted.credential.name());
    }

    match injection.apply(head)? {
        BodyAction::SignChunks => Ok((body.signed_by(injection.chunk_signer(head)?), BodyAction::Pass)),
        body_action => Ok((body, body_action)),
    }
}

/// Fails if a request whose permit grants no credential has a placeholder.
fn require_no_placeholder(
    permit: &Permit,
    head: &impl RequestParts,
    refusal: Option<&Refusal>,
    record: &mut Record,
) -> Result<(), Reason> {
    let Some(name) = find_in_head(head) else { return Ok(()) };
    Err(reject_placeholder(permit, &name, refusal, record))
}

/// Performs the steps of injection that wait: for a body that must be buffered, and for the permit's token.
pub(super) async fn complete_injection<R: OutboundRequest>(
    guest: &GuestConnection,
    permit: &Permit,
    forward: ForwardRequest<R>,
    body_action: BodyAction,
    record: &mut Record,
) -> Result<ForwardRequest<R>, Reason> {
    let Message { mut head, body } = forward.request.into_message();

    // The fetch starts before a slow upload can outlast the permit, and the token is read after it, so that it is fresh.
    let entry = permit.token().map(|granted| guest.egress.tokens.entry(permit, granted, &guest.endpoint));
    let body = if body_action.requires_buffering() {
        buffer_body(guest, body, record).await?
    } else {
        PendingBody::Streamed(body)
    };
    let token = match permit.token().zip(entry) {
        Some((granted, entry)) => Some(wait_for_token(granted, entry, record).await?),
        None => None,
    };

    // The policy may have changed during either wait.
    let decider = &guest.egress.decider;
    if !decider.still_allows(permit, &guest.endpoint) {
        return Err(Reason::PolicyRevoked);
    }

    let granted = token.as_ref().map_or(permit.credentials(), |token| slice::from_ref(&token.granted));
    let injection = injection_for(granted).ok_or_else(|| reject(InjectionError::Form, record))?;

    let mut secret = forward.secret;
    if token.is_some() {
        head.edit_parts(|head| injection.apply(head)).map_err(|error| reject(error, record))?;
        record.mark_injected(injection.credential.name());
        secret = prepare_leak_check(granted, head.headers_mut());
    }

    let body = match body {
        PendingBody::Streamed(body) if body_action == BodyAction::SignChunks => {
            head.edit_parts(|head| injection.chunk_signer(head)).map(|signer| body.signed_by(signer))
        }
        PendingBody::Streamed(body) => Ok(body),
        PendingBody::Buffered { bytes, buffer_permit } => {
            let bytes = head.edit_parts(|head| process_body(guest, injection, head, bytes, body_action, record));
            bytes.map(|bytes| RequestBody::buffered(bytes, &forward.meter, buffer_permit))
        }
    };
    let body = body.map_err(|error| reject(error, record))?;

    let request = R::from_message(Message { head, body });
    let token = token.map(|token| Box::new(token.sent));
    Ok(ForwardRequest { request, secret, token, ..forward })
}

/// Substitutes the placeholders in a buffered body, or signs the request with it.
fn process_body(
    guest: &GuestConnection,
    injection: Injection<'_>,
    head: &mut Parts,
    bytes: Vec<u8>,
    body_action: BodyAction,
    record: &mut Record,
) -> Result<Bytes, InjectionError> {
    let BodyAction::Substitute(kind) = body_action else {
        injection.sign(head, &bytes)?;
        return Ok(bytes.into());
    };

    if injection.is_used_by_body(&bytes) {
        record.mark_injected(injection.credential.name());
    }
    injection.substitute_body(head, kind, bytes, guest.spec.limits.max_buffered_body_bytes)
}

/// Returns the secret that the response must not echo, and asks for a response without compression.
pub(super) fn prepare_leak_check(injected: &[GrantedCredential], headers: &mut impl Headers) -> Option<Arc<Secret>> {
    let secrets = injected.iter().filter_map(|granted| granted.credential.injected_secret(&granted.form));
    let secret = secrets.reduce(|merged, next| Arc::new(merged.merge(&next)))?;

    // A request without the header accepts every coding (RFC 9110, section 12.5.3).
    headers.set(header::ACCEPT_ENCODING, &HeaderValue::from_static("identity"));
    headers.unset(HeaderName::from_static("grpc-accept-encoding"));
    Some(secret)
}

async fn wait_for_token(
    token: &GrantedToken,
    entry: Arc<TokenEntry>,
    record: &mut Record,
) -> Result<CachedToken, Reason> {
    let credential = entry.token().await.map_err(|error| {
        record.set_detail(error.detail());
        record.set_fault(format!("credential {} has no token: {}", token.name, error.guest_message()));
        error.reason()
    })?;

    let sent = SentToken::new(entry, &credential);
    Ok(CachedToken { granted: GrantedCredential { credential, form: token.form.clone() }, sent })
}

fn injection_for(granted: &[GrantedCredential]) -> Option<Injection<'_>> {
    let (first, additional) = granted.split_first()?;
    Some(Injection { credential: &first.credential, form: &first.form, additional, now: SystemTime::now() })
}

/// Denies a request that has a placeholder, although the rule that allows it has no credential.
fn reject_placeholder(permit: &Permit, placeholder: &str, refusal: Option<&Refusal>, record: &mut Record) -> Reason {
    let reason = reject(InjectionError::Placeholder, record);
    let Some(name) = declared_name(permit, placeholder) else { return reason };
    record.set_credential(&name);
    if !is_granted_for_host(permit, &name) {
        return reason;
    }

    if let Some(refusal) = refusal {
        refusal.write_to(record);
    } else if permit.originates_tls() {
        record.set_detail(DetailCode::PlaceholderRule);
        record.set_fault(OTHER_RULE_MESSAGE.to_owned());
    } else {
        record.set_fault(PLAINTEXT_MESSAGE.to_owned());
    }

    reason
}

/// Returns whether the caller's rules name the credential, and its declaration lists the destination.
fn is_granted_for_host(permit: &Permit, name: &str) -> bool {
    let Some((policy, host)) = permit.policy().zip(permit.input().dest_host()) else { return false };
    let own = policy.data().credentials_of(permit.input().subject());
    own.get(name).is_some_and(|entry| entry.hosts.iter().any(|listed| listed == host))
}

/// Returns the credential that a placeholder stands for, so that a name invented by the app is never logged.
fn declared_name(permit: &Permit, placeholder: &str) -> Option<String> {
    let policy = permit.policy()?;
    for (name, entry) in policy.data().credentials_of(permit.input().subject()) {
        if entry.form.placeholder(name) == placeholder {
            return Some(name.to_owned());
        }
    }

    policy.data().credentials.contains_key(placeholder).then(|| placeholder.to_owned())
}

/// Buffers the whole body. A per-endpoint semaphore limits concurrent buffers so that one app cannot exhaust the node's
/// memory.
async fn buffer_body(
    guest: &GuestConnection,
    mut body: RequestBody,
    record: &mut Record,
) -> Result<PendingBody, Reason> {
    let semaphore = Arc::clone(&guest.endpoint.buffered_bodies);
    // A permit holder must make progress within this time, so the same timeout bounds the wait for a permit.
    let buffer_permit = tokio::time::timeout(guest.spec.limits.body_timeout, semaphore.acquire_owned()).await;
    let buffer_permit = buffer_permit.map_err(|_| Reason::BodyTimeout)?.map_err(|_| Reason::EndpointNotReady)?;
    match body.read(guest.spec.limits.max_buffered_body_bytes).await {
        Ok(bytes) => Ok(PendingBody::Buffered { bytes, buffer_permit }),
        Err(BufferBodyError::TooLong) => {
            drop(buffer_permit);
            body.discard().await;
            Err(reject(InjectionError::BodySize, record))
        }
        Err(BufferBodyError::TimedOut) => Err(Reason::BodyTimeout),
        Err(BufferBodyError::Aborted) => Err(Reason::Aborted),
    }
}

fn reject(error: InjectionError, record: &mut Record) -> Reason {
    record.set_detail(error.detail());
    match error {
        InjectionError::Placeholder => record.set_fault(PLACEHOLDER_MESSAGE.to_owned()),
        // The message of its status has the remedy.
        InjectionError::BodySize => {}
        _ => record.set_fault(error.to_string()),
    }

    match error {
        InjectionError::Placeholder => Reason::CredentialNotGranted,
        InjectionError::BodySize => Reason::BodyTooLarge,
        InjectionError::Form
        | InjectionError::HeadSize
        | InjectionError::BodyEncoding
        | InjectionError::ChunkSignatures => Reason::CredentialUnavailable,
    }
}
