//! The last step before a permitted request is sent: it gets the credential of its permit. A request whose permit has
//! no credential must not have a placeholder in its head, wherever it goes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::request::Parts;
use http::{HeaderValue, Request, header};
use http_body_util::BodyExt;
use tokio::sync::OwnedSemaphorePermit;

use super::Guest;
use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::{ReadError, RequestBody};
use crate::credentials::{Body, Fault, Injection, Secret, is_in_head};
use crate::proxy::copy::Forward;
use crate::reason::Reason;

/// How long an oversized body is read and discarded. Most clients read no response until they have sent all of it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Gives the head its credential, and says what is to be done with the body. The head is as it will be sent; nothing but
/// [`complete`] may change it afterwards.
///
/// # Errors
/// Why the request must not be sent; the record has the detail.
pub(super) fn give(
    permit: &Permit,
    head: &mut Parts,
    body: RequestBody,
    record: &mut Record,
) -> Result<(RequestBody, Body), Reason> {
    let Some(injection) = injection(permit) else {
        let Some(name) = is_in_head(head) else { return Ok((body, Body::Pass)) };
        // Only declared names go into the record, none that an app makes up.
        if permit.policy().data().credentials.contains_key(&name) {
            record.credential(&name);
        }
        return Err(refused(Fault::Placeholder, record));
    };
    let injected = injection.into_head(head).and_then(|todo| match todo {
        Body::SignChunks => Ok((body.signed_by(injection.chunk_signer(head)?), Body::Pass)),
        todo => Ok((body, todo)),
    });
    injected.map_err(|fault| refused(fault, record))
}

/// Reads the whole body, then replaces the placeholders in it, or signs it.
///
/// # Errors
/// Why the request must not be sent; the record has the detail.
pub(super) async fn complete(
    guest: &Guest,
    permit: &Permit,
    forward: Forward,
    todo: Body,
    record: &mut Record,
) -> Result<Forward, Reason> {
    let Some(injection) = injection(permit).filter(|_| todo.is_read_first()) else {
        return Ok(forward);
    };
    let (mut head, body) = forward.request.into_parts();
    let (whole, place) = read(guest, body, record).await?;
    // The policy may have changed while the body was read.
    if !guest.egress.decider.still_allows(permit) {
        return Err(Reason::PolicyRevoked);
    }
    // A signature holds the time at which it is sent.
    let injection = Injection { now: SystemTime::now(), ..injection };
    let whole = match todo {
        Body::Fill(kind) => injection.fill(&mut head, kind, whole, guest.spec.limits.buffered_body_bytes),
        _ => injection.sign(&mut head, &whole).map(|()| whole.into()),
    };
    let whole = whole.map_err(|fault| refused(fault, record))?;
    let body = RequestBody::whole(whole, &forward.meter, place);
    Ok(Forward { request: Request::from_parts(head, body), ..forward })
}

/// The secret that must not be in the answer. Asks for an answer without compression, in which it could not be found.
pub(super) fn secret_of(permit: &Permit, head: &mut Parts) -> Option<Arc<Secret>> {
    let sent = permit.credential().and_then(|(held, form)| held.sent_as(form))?;
    if head.headers.contains_key(header::ACCEPT_ENCODING) {
        head.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    head.headers.remove("grpc-accept-encoding");
    Some(Arc::new(sent))
}

fn injection(permit: &Permit) -> Option<Injection<'_>> {
    permit.credential().map(|(held, form)| Injection { held, form, now: SystemTime::now() })
}

/// Reads the whole body. An endpoint holds a few at a time, so that one app cannot fill the node's memory; others wait.
async fn read(
    guest: &Guest,
    mut body: RequestBody,
    record: &mut Record,
) -> Result<(Vec<u8>, OwnedSemaphorePermit), Reason> {
    let places = Arc::clone(&guest.endpoint.whole_bodies);
    // A body that has a place must go on within this time, so waiting for a place takes no longer either.
    let place = tokio::time::timeout(guest.spec.limits.body_time, places.acquire_owned()).await;
    let place = place.map_err(|_| Reason::BodyTimeout)?.map_err(|_| Reason::EndpointNotReady)?;
    match body.read(guest.spec.limits.buffered_body_bytes).await {
        Ok(whole) => Ok((whole, place)),
        Err(ReadError::TooLong) => {
            drop(place);
            let _ =
                tokio::time::timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
            Err(refused(Fault::BodySize, record))
        }
        Err(ReadError::Late) => Err(Reason::BodyTimeout),
        Err(ReadError::Broken) => Err(Reason::Aborted),
    }
}

fn refused(fault: Fault, record: &mut Record) -> Reason {
    record.detail(fault.as_str());
    match fault {
        Fault::Placeholder => Reason::CredentialNotGranted,
        Fault::BodySize => Reason::BodyTooLarge,
        Fault::Form | Fault::HeadSize | Fault::BodyEncoding | Fault::ChunkSignatures => Reason::CredentialUnavailable,
    }
}
