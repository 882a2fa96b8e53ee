//! One HTTP exchange: the permitted request to the other side, its answer back.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Body;
use hyper::ext::ReasonPhrase;

use crate::audit::{Entry, Record, Sent, Tried};
use crate::conn::body::{AnswerBody, Forwarded, InFlight, Meter, ReplyBody, RequestBody, is_bodiless};
use crate::conn::{Interims, taken_back};
use crate::credentials::Secret;
use crate::dial::{Hear, HttpUpstream, Needs, Outgoing, Pool, PooledUpstream, SendFailure, send};
use crate::endpoint::quota::Quota;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::framing::{Limits, Refusal, check_answer};
use crate::protocol::headers::{is_to_websocket, set_websocket, strip_response_headers};
use crate::reason::Reason;

/// For a status of HTTP/2 that nobody knows: hyper would make up a phrase.
const NO_PHRASE: ReasonPhrase = ReasonPhrase::from_static(b"");

/// A permitted request that is ready to go.
pub struct Forward {
    /// Re-made from parsed values: canonical target, cleaned headers.
    pub request: Request<RequestBody>,
    /// Counts the request's body.
    pub meter: Rc<Meter>,
    /// The connections that may carry the request.
    pub pool: Rc<Pool>,
    /// What the caller's connection may open.
    pub quota: Rc<Quota>,
    /// What the connection is busy with.
    pub in_flight: Rc<InFlight>,
    /// The secret that is in the request, and must not be in the answer.
    pub secret: Option<Arc<Secret>>,
}

/// What came of a request that asked to change the protocol.
pub enum Answered {
    /// An answer like others: the app declined.
    Declined(Response<ReplyBody>),
    /// The other side speaks the new protocol from here on. The record is still open.
    Switched {
        /// The 101 for the caller.
        response: Response<ReplyBody>,
        /// The other side, with what came behind the 101.
        callee: Prefixed,
        /// The request's record.
        record: Sent,
    },
}

/// Sends the request on an idle connection or on one that `open` makes, and gives the answer with its body still to come.
/// A request of which nothing was sent is tried once more, on a fresh connection. So is one without a body that the
/// other side has refused without processing it, on another connection.
///
/// # Errors
/// The record and the reason, when there is no answer. The record knows whether anything has reached the other side.
pub async fn forward(
    forward: Forward,
    record: Record,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<Response<ReplyBody>, (Tried, Reason)> {
    let (response, exchanged) = exchange(forward, record, Wants::Answer, open).await?;
    Ok(exchanged.answer(response))
}

/// The same for a request that asks to change the protocol to `websocket`, and was granted it.
///
/// # Errors
/// As [`forward`].
pub async fn upgrade(
    forward: Forward,
    record: Record,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<Answered, (Tried, Reason)> {
    let (mut response, exchanged) = exchange(forward, record, Wants::Websocket, open).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Answered::Declined(exchanged.answer(response)));
    }
    match taken_back(hyper::upgrade::on(&mut response)).await {
        Some(callee) => Ok(Answered::Switched { response: switching(response), callee, record: exchanged.record }),
        None => Err((Tried::Sent(exchanged.failed(Reason::UpstreamClosed)), Reason::UpstreamClosed)),
    }
}

/// What the request may be answered with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wants {
    Answer,
    Websocket,
}

/// What belongs to an answer until its end.
struct Exchanged {
    upstream: HttpUpstream,
    /// The request was HEAD.
    of_head: bool,
    quota: Rc<Quota>,
    meter: Rc<Meter>,
    record: Sent,
    pool: Rc<Pool>,
    in_flight: Rc<InFlight>,
    secret: Option<Arc<Secret>>,
}

impl Exchanged {
    fn failed(mut self, reason: Reason) -> Sent {
        self.in_flight.end();
        self.record.bytes(self.meter.bytes(), 0);
        self.record.close(reason);
        self.record
    }

    fn answer(mut self, response: Response<AnswerBody>) -> Response<ReplyBody> {
        let is_bodiless = self.of_head || is_bodiless(response.status());
        if is_bodiless && announces_body(response.headers()) {
            // Some servers send the body all the same, and late.
            self.upstream.keep_for(&self.quota);
        }
        let lease = PooledUpstream::new(self.upstream, self.pool);
        let forwarded = |body| Forwarded::new((body, is_bodiless), self.meter, self.record, lease, self.in_flight);
        answer(response, |body| forwarded(body).without(self.secret))
    }
}

/// Exists while there is no answer. If the exchange is cut or the caller leaves, its drop writes that to the record.
struct Waiting<'a> {
    record: &'a mut Record,
    in_flight: &'a InFlight,
    /// Tells whether the request has left on the current connection.
    by: Option<Outgoing>,
    /// The request has left on an earlier connection, and may have been acted on.
    has_left: bool,
    /// Counts how much of the body has left. `None` when the wait is over.
    meter: Option<&'a Meter>,
}

impl Waiting<'_> {
    fn has_left(&self) -> bool {
        self.has_left || self.by.as_ref().is_some_and(Outgoing::has_left)
    }

    /// The request is tried on `upstream` now.
    fn leaves_by(&mut self, upstream: &HttpUpstream) {
        self.has_left = self.has_left();
        self.by = Some(upstream.outgoing());
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.record.bytes(self.meter.map_or(0, Meter::bytes), 0);
        self.record.cut(self.has_left(), self.in_flight.cut_by().unwrap_or(Reason::Aborted));
    }
}

async fn exchange(
    forward: Forward,
    mut record: Record,
    wants: Wants,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<(Response<AnswerBody>, Exchanged), (Tried, Reason)> {
    let Forward { request, meter, pool, quota, in_flight, secret } = forward;
    in_flight.start();
    let of_head = request.method() == Method::HEAD;
    let hear = hear(&meter, in_flight.interims(), secret.as_ref());
    let (answered, has_left) = {
        let mut waiting =
            Waiting { record: &mut record, in_flight: &in_flight, by: None, has_left: false, meter: Some(&meter) };
        let answered = answered((request, hear), &meter, (&pool, &quota), &mut waiting, open).await;
        waiting.meter = None;
        (answered, waiting.has_left())
    };
    // Without an answer, or after a refusal, a body that is held back is not sent.
    meter.answered(!answered.as_ref().is_ok_and(|(response, _)| response.status().as_u16() < 400));
    let (response, upstream) = match answered {
        Ok(answered) => answered,
        Err(reason) => return Err(failed(record.tried(has_left), reason, &meter, &in_flight)),
    };
    let mut record = record.sent();
    let checked = checked(response, wants, pool.limits(), &mut record).and_then(|response| {
        let phrase = response.extensions().get::<ReasonPhrase>().map_or(&b""[..], ReasonPhrase::as_bytes);
        let says = |secret: &Arc<Secret>| secret.is_said_by(response.headers()) || secret.is_in(phrase);
        let says = secret.as_ref().is_some_and(says);
        if says { Err(Reason::CredentialEchoed) } else { Ok(response) }
    });
    match checked {
        Ok(response) => Ok((response, Exchanged { upstream, of_head, quota, meter, record, pool, in_flight, secret })),
        Err(reason) => Err(failed(Tried::Sent(record), reason, &meter, &in_flight)),
    }
}

fn failed(mut record: Tried, reason: Reason, meter: &Meter, in_flight: &InFlight) -> (Tried, Reason) {
    // If the request's body was given up here, that is the reason, whatever the other side made of it.
    let reason = match (meter.is_late(), meter.has_bad_chunks()) {
        (true, _) => Reason::BodyTimeout,
        (_, true) => Reason::CredentialUnavailable,
        (false, false) => reason,
    };
    in_flight.end();
    record.bytes(meter.bytes(), 0);
    record.close(reason);
    (record, reason)
}

/// Hears of interim answers: 100 lets a body go that is held back, the others are for the caller.
fn hear(meter: &Meter, interims: &Interims, secret: Option<&Arc<Secret>>) -> impl Hear {
    let (ahead, interims, secret) = (meter.ahead(), interims.clone(), secret.cloned());
    move |status: StatusCode, headers: &HeaderMap| {
        if status == StatusCode::CONTINUE {
            if let Some(ahead) = &ahead {
                ahead.go();
            }
            return;
        }
        if secret.as_ref().is_some_and(|secret| secret.is_said_by(headers)) {
            return;
        }
        let (mut interim, ()) = Response::new(()).into_parts();
        interim.status = status;
        interim.headers.clone_from(headers);
        strip_response_headers(&mut interim.headers);
        interim.headers.remove(header::CONTENT_LENGTH);
        // No gate has seen the interim answers of HTTP/2.
        if check_answer(&interim, &Limits::default()).is_ok() {
            interims.push(Response::from_parts(interim, ()));
        }
    }
}

async fn answered(
    (mut request, hear): (Request<RequestBody>, impl Hear),
    meter: &Meter,
    (pool, quota): (&Pool, &Rc<Quota>),
    waiting: &mut Waiting<'_>,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<(Response<AnswerBody>, HttpUpstream), Reason> {
    let can_repeat = request.method().is_safe() && request.body().is_end_stream();
    let mut needs = Needs { quota, once: !can_repeat, after: None };
    let mut pooled = pool.take(needs);
    let (mut is_repeated, mut without_http2) = (false, false);
    loop {
        let is_fresh = pooled.is_none();
        let mut upstream = match pooled.take() {
            Some(upstream) => upstream,
            // Boxed: dialling is rare and its state is large, and hyper copies the future of every request into its place.
            None => match Box::pin(pool.open(needs, open(waiting.record))).await {
                Ok(upstream) => upstream,
                Err(reason) => return Err(if without_http2 { Reason::UpstreamMalformed } else { reason }),
            },
        };
        note(&upstream, waiting.record);
        waiting.leaves_by(&upstream);
        let sent = send(&mut upstream, request, &hear, (meter, waiting.in_flight.response_timeout()), !is_fresh).await;
        // The next try takes no pooled connection that is older than this.
        needs.after = Some(Instant::now());
        match sent {
            Ok(response) => return Ok((response, upstream)),
            Err(SendFailure::Failed(reason, detail)) => return Err(detailed(waiting.record, reason, detail)),
            Err(SendFailure::Unsent(unsent)) if !is_fresh => request = *unsent,
            Err(SendFailure::Refused(refused)) if !is_repeated => {
                request = *refused;
                waiting.by = None;
                is_repeated = true;
            }
            Err(SendFailure::Lost(lost)) if !is_repeated => {
                request = *lost;
                is_repeated = true;
            }
            Err(SendFailure::NoHttp2(again)) => {
                let another = pool.gives_up_http2() && !std::mem::replace(&mut without_http2, true);
                request = *again.filter(|_| another).ok_or(Reason::UpstreamMalformed)?;
            }
            Err(SendFailure::Unsent(_) | SendFailure::Refused(_) | SendFailure::Lost(_)) => {
                return Err(Reason::UpstreamClosed);
            }
        }
    }
}

fn detailed(record: &mut Record, reason: Reason, detail: &'static str) -> Reason {
    if !detail.is_empty() {
        record.detail(detail);
    }
    reason
}

/// Writes down where the connection leads: an earlier call may have opened it.
fn note(upstream: &HttpUpstream, record: &mut Entry) {
    if let Some(addr) = upstream.addr() {
        record.dialled(addr);
    }
}

fn checked(
    response: Response<AnswerBody>,
    wants: Wants,
    limits: &Limits,
    record: &mut Entry,
) -> Result<Response<AnswerBody>, Reason> {
    // A change that was not granted would take its bytes out of HTTP, and nobody would have decided on them.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && !(wants == Wants::Websocket && is_to_websocket(response.headers()))
    {
        record.detail(Refusal::UnaskedUpgrade.as_str());
        return Err(Reason::UpstreamMalformed);
    }
    let (head, body) = response.into_parts();
    if head.version == http::Version::HTTP_2
        && let Err(refusal) = check_answer(&head, limits)
    {
        record.detail(refusal.as_str());
        return Err(Reason::UpstreamMalformed);
    }
    record.status(head.status.as_u16());
    Ok(Response::from_parts(head, body))
}

/// Whether an answer announces a body. Those to HEAD and some others do so without having one.
fn announces_body(headers: &HeaderMap) -> bool {
    let length = headers.get(header::CONTENT_LENGTH);
    length.is_some_and(|length| length != "0") || headers.contains_key(header::TRANSFER_ENCODING)
}

fn answer(response: Response<AnswerBody>, body: impl FnOnce(AnswerBody) -> Forwarded) -> Response<ReplyBody> {
    let (mut head, incoming) = response.into_parts();
    strip_response_headers(&mut head.headers);
    head.version = http::Version::HTTP_11;
    if head.status == StatusCode::NO_CONTENT {
        // RFC 9110, section 8.6. Some clients would wait for the announced bytes.
        head.headers.remove(header::CONTENT_LENGTH);
    }
    if head.status.canonical_reason().is_none() {
        head.extensions.get_or_insert(NO_PHRASE);
    }
    Response::from_parts(head, ReplyBody::Forwarded(Box::new(body(incoming))))
}

/// The 101 for the caller, re-made as other answers are.
fn switching(mut response: Response<AnswerBody>) -> Response<ReplyBody> {
    let headers = response.headers_mut();
    strip_response_headers(headers);
    headers.remove(header::CONTENT_LENGTH);
    set_websocket(headers);
    response.map(|_| ReplyBody::Text(Full::default()))
}
