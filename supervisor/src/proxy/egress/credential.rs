//! Credential injection, the last step before a permitted request is sent.
//!
//! A request whose permit grants no credential is rejected if its head contains a placeholder, regardless of
//! destination. Errors are denial reasons, whose detail is added to the audit record.

use std::sync::Arc;
use std::time::SystemTime;

use http::request::Parts;
use http::{HeaderName, HeaderValue, header};
use nova_audit::{DetailCode, Reason};
use tokio::sync::OwnedSemaphorePermit;

use super::GuestConnection;
use super::filter::Refusal;
use super::token::CachedToken;
use crate::audit::Record;
use crate::authz::{GrantedToken, Permit};
use crate::conn::body::{BufferBodyError, RequestBody};
use crate::credentials::{BodyAction, GrantedCredential, Injection, InjectionError, Secret, find_in_head};
use crate::dial::OutboundRequest;
use crate::protocol::message::{Headers, Message, RequestParts};
use crate::proxy::copy::ForwardRequest;

const PLACEHOLDER_MESSAGE: &str = "the request has a secret's placeholder that is not replaced for this host, or not \
    in this header or parameter; if the app has saved the placeholder, check that the workload still has that secret";
const OTHER_RULE_MESSAGE: &str = "the request has a secret's placeholder, but no rule allows this request or tool with \
    that secret; send it without the placeholder, or have a rule allow it";
const PLAINTEXT_MESSAGE: &str =
    "the request has a secret's placeholder, but secrets are sent only over TLS; use https://";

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
    if permit.token().is_some() {
        return Ok((body, BodyAction::Pass));
    }

    let Some(injection) = injection_for(permit) else {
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

/// Injects the permit's token, or else buffers the body if necessary and substitutes its placeholders or signs it.
pub(super) async fn complete_injection<R: OutboundRequest>(
    guest: &GuestConnection,
    permit: &Permit,
    forward: ForwardRequest<R>,
    body_action: BodyAction,
    record: &mut Record,
) -> Result<ForwardRequest<R>, Reason> {
    if let Some(token) = permit.token() {
        return inject_token(guest, permit, token, forward, record).await;
    }

    let injection = match injection_for(permit) {
        Some(injection) if body_action.requires_buffering() => injection,
        _ => return Ok(forward),
    };

    let Message { mut head, body } = forward.request.into_message();
    let (bytes, buffer_permit) = buffer_body(guest, body, record).await?;

    // The policy may have changed while the body was being read.
    if !guest.egress.decider.still_allows(permit, &guest.endpoint) {
        return Err(Reason::PolicyRevoked);
    }

    // Signatures include the send time, so refresh it.
    let injection = Injection { now: SystemTime::now(), ..injection };
    let bytes = match body_action {
        BodyAction::Substitute(kind) => {
            if injection.is_used_by_body(&bytes) {
                record.mark_injected(injection.credential.name());
            }
            let limit = guest.spec.limits.max_buffered_body_bytes;
            head.edit_parts(|head| injection.substitute_body(head, kind, bytes, limit))
        }
        _ => head.edit_parts(|head| injection.sign(head, &bytes)).map(|()| bytes.into()),
    };

    let bytes = bytes.map_err(|error| reject(error, record))?;
    let body = RequestBody::buffered(bytes, &forward.meter, buffer_permit);
    Ok(ForwardRequest { request: R::from_message(Message { head, body }), ..forward })
}

/// Returns the secret that the response must not echo, and disables response compression, which would hide it.
pub(super) fn prepare_leak_check(injected: &[GrantedCredential], headers: &mut impl Headers) -> Option<Arc<Secret>> {
    let secrets = injected.iter().filter_map(|granted| granted.credential.injected_secret(&granted.form));
    let secret = secrets.reduce(Secret::merge)?;

    if headers.has(header::ACCEPT_ENCODING) {
        headers.set(header::ACCEPT_ENCODING, &HeaderValue::from_static("identity"));
    }
    headers.unset(HeaderName::from_static("grpc-accept-encoding"));
    Some(Arc::new(secret))
}

async fn inject_token<R: OutboundRequest>(
    guest: &GuestConnection,
    permit: &Permit,
    token: &GrantedToken,
    forward: ForwardRequest<R>,
    record: &mut Record,
) -> Result<ForwardRequest<R>, Reason> {
    let CachedToken { credential, sent } =
        guest.egress.tokens.get(permit, token, &guest.endpoint).await.map_err(|error| {
            record.set_detail(error.detail());
            record.set_fault(format!("credential {} has no token: {}", token.name, error.guest_message()));
            error.reason()
        })?;

    // The policy may have changed while the token was being fetched.
    let decider = &guest.egress.decider;
    if !decider.still_allows(permit, &guest.endpoint) {
        return Err(Reason::PolicyRevoked);
    }

    let Message { mut head, body } = forward.request.into_message();
    let injection = Injection { credential: &credential, form: &token.form, additional: &[], now: SystemTime::now() };
    head.edit_parts(|head| injection.apply(head)).map_err(|error| reject(error, record))?;
    record.mark_injected(&token.name);

    let secret = prepare_leak_check(&[GrantedCredential { credential, form: token.form.clone() }], head.headers_mut());
    Ok(ForwardRequest {
        request: R::from_message(Message { head, body }),
        secret,
        token: Some(Box::new(sent)),
        ..forward
    })
}

fn injection_for(permit: &Permit) -> Option<Injection<'_>> {
    let (first, additional) = permit.credentials().split_first()?;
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
) -> Result<(Vec<u8>, OwnedSemaphorePermit), Reason> {
    let semaphore = Arc::clone(&guest.endpoint.buffered_bodies);
    // A permit holder must make progress within this time, so the same timeout bounds the wait for a permit.
    let buffer_permit = tokio::time::timeout(guest.spec.limits.body_timeout, semaphore.acquire_owned()).await;
    let buffer_permit = buffer_permit.map_err(|_| Reason::BodyTimeout)?.map_err(|_| Reason::EndpointNotReady)?;
    match body.read(guest.spec.limits.max_buffered_body_bytes).await {
        Ok(bytes) => Ok((bytes, buffer_permit)),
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
