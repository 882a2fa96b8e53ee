//! The last step before a permitted request is sent: it gets the credential of its permit. A request whose permit has
//! no credential must not have a placeholder in its head, wherever it goes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::request::Parts;
use http::{HeaderValue, Request, header};
use http_body_util::BodyExt;
use tokio::sync::OwnedSemaphorePermit;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::{BufferBodyError, RequestBody};
use crate::credentials::{BodyAction, InjectionError, Injection, Secret, find_in_head};
use crate::proxy::copy::ForwardRequest;
use crate::reason::Reason;

/// How long an oversized body is read and discarded. Most clients read no response until they have sent all of it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Gives the head its credential, and says what is to be done with the body. The head is as it will be sent; nothing but
/// [`complete`] may change it afterwards.
///
/// # Errors
/// Why the request must not be sent; the record has the detail.
pub(super) fn inject(
    permit: &Permit,
    head: &mut Parts,
    body: RequestBody,
    record: &mut Record,
) -> Result<(RequestBody, BodyAction), Reason> {
    let Some(injection) = injection_for(permit) else {
        let Some(name) = find_in_head(head) else { return Ok((body, BodyAction::Pass)) };
        // Only declared names go into the record, none that an app makes up.
        if permit.policy().data().credentials.contains_key(&name) {
            record.set_credential(&name);
        }
        return Err(reject(InjectionError::Placeholder, record));
    };
    let injected = injection.apply(head).and_then(|body_action| match body_action {
        BodyAction::SignChunks => Ok((body.signed_by(injection.chunk_signer(head)?), BodyAction::Pass)),
        body_action => Ok((body, body_action)),
    });
    injected.map_err(|error| reject(error, record))
}

/// Reads the whole body, then replaces the placeholders in it, or signs it.
///
/// # Errors
/// Why the request must not be sent; the record has the detail.
pub(super) async fn complete_injection(
    guest: &GuestConnection,
    permit: &Permit,
    forward: ForwardRequest,
    body_action: BodyAction,
    record: &mut Record,
) -> Result<ForwardRequest, Reason> {
    let Some(injection) = injection_for(permit).filter(|_| body_action.requires_buffering()) else {
        return Ok(forward);
    };
    let (mut head, body) = forward.request.into_parts();
    let (bytes, buffer_permit) = buffer_body(guest, body, record).await?;
    // The policy may have changed while the body was read.
    if !guest.egress.decider.still_allows(permit) {
        return Err(Reason::PolicyRevoked);
    }
    // A signature holds the time at which it is sent.
    let injection = Injection { now: SystemTime::now(), ..injection };
    let bytes = match body_action {
        BodyAction::Substitute(kind) => injection.substitute_body(&mut head, kind, bytes, guest.spec.limits.max_buffered_body_bytes),
        _ => injection.sign(&mut head, &bytes).map(|()| bytes.into()),
    };
    let bytes = bytes.map_err(|error| reject(error, record))?;
    let body = RequestBody::buffered(bytes, &forward.meter, buffer_permit);
    Ok(ForwardRequest { request: Request::from_parts(head, body), ..forward })
}

/// The secret that must not be in the answer. Asks for an answer without compression, in which it could not be found.
pub(super) fn prepare_leak_check(permit: &Permit, head: &mut Parts) -> Option<Arc<Secret>> {
    let secret = permit.credential().and_then(|(credential, form)| credential.injected_secret(form))?;
    if head.headers.contains_key(header::ACCEPT_ENCODING) {
        head.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    head.headers.remove("grpc-accept-encoding");
    Some(Arc::new(secret))
}

fn injection_for(permit: &Permit) -> Option<Injection<'_>> {
    permit.credential().map(|(credential, form)| Injection { credential, form, now: SystemTime::now() })
}

/// Reads the whole body. An endpoint holds a few at a time, so that one app cannot fill the node's memory; others wait.
async fn buffer_body(
    guest: &GuestConnection,
    mut body: RequestBody,
    record: &mut Record,
) -> Result<(Vec<u8>, OwnedSemaphorePermit), Reason> {
    let semaphore = Arc::clone(&guest.endpoint.buffered_bodies);
    // A body that has a place must go on within this time, so waiting for a place takes no longer either.
    let buffer_permit = tokio::time::timeout(guest.spec.limits.body_timeout, semaphore.acquire_owned()).await;
    let buffer_permit = buffer_permit.map_err(|_| Reason::BodyTimeout)?.map_err(|_| Reason::EndpointNotReady)?;
    match body.read(guest.spec.limits.max_buffered_body_bytes).await {
        Ok(bytes) => Ok((bytes, buffer_permit)),
        Err(BufferBodyError::TooLong) => {
            drop(buffer_permit);
            let _ =
                tokio::time::timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
            Err(reject(InjectionError::BodySize, record))
        }
        Err(BufferBodyError::TimedOut) => Err(Reason::BodyTimeout),
        Err(BufferBodyError::Aborted) => Err(Reason::Aborted),
    }
}

fn reject(error: InjectionError, record: &mut Record) -> Reason {
    record.set_detail(error.as_str());
    match error {
        InjectionError::Placeholder => Reason::CredentialNotGranted,
        InjectionError::BodySize => Reason::BodyTooLarge,
        InjectionError::Form | InjectionError::HeadSize | InjectionError::BodyEncoding | InjectionError::ChunkSignatures => Reason::CredentialUnavailable,
    }
}
