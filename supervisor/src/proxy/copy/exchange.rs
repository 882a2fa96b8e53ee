//! One HTTP exchange: the permitted request to the other side, its answer back.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Body;
use hyper::ext::ReasonPhrase;

use crate::audit::{Entry, Record, SentRecord, AttemptRecord};
use crate::conn::body::{UpstreamBody, ForwardedBody, InFlight, RequestBodyMeter, ResponseBody, RequestBody, is_bodiless};
use crate::conn::{InterimResponses, into_raw_stream};
use crate::credentials::Secret;
use crate::dial::{InterimHandler, HttpUpstream, ConnectionRequirements, SendMarker, Pool, PooledUpstream, SendFailure, send};
use crate::endpoint::quota::UpstreamQuota;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::framing::{MessageLimits, RejectReason, check_response};
use crate::protocol::headers::{is_websocket_upgrade, set_websocket, strip_response_headers};
use crate::reason::Reason;

/// For a status of HTTP/2 that nobody knows: hyper would make up a phrase.
const EMPTY_REASON_PHRASE: ReasonPhrase = ReasonPhrase::from_static(b"");

/// A permitted request that is ready to go.
pub struct ForwardRequest {
    /// Re-made from parsed values: canonical target, cleaned headers.
    pub request: Request<RequestBody>,
    /// Counts the request's body.
    pub meter: Rc<RequestBodyMeter>,
    /// The connections that may carry the request.
    pub pool: Rc<Pool>,
    /// What the caller's connection may open.
    pub quota: Rc<UpstreamQuota>,
    /// What the connection is busy with.
    pub in_flight: Rc<InFlight>,
    /// The secret that is in the request, and must not be in the answer.
    pub secret: Option<Arc<Secret>>,
}

/// What came of a request that asked to change the protocol.
pub enum UpgradeOutcome {
    /// An answer like others: the app declined.
    Declined(Response<ResponseBody>),
    /// The other side speaks the new protocol from here on. The record is still open.
    Switched {
        /// The 101 for the caller.
        response: Response<ResponseBody>,
        /// The other side, with what came behind the 101.
        upstream: PrefixedStream,
        /// The request's record.
        record: SentRecord,
    },
}

/// Sends the request on an idle connection or on one that `open` makes, and gives the answer with its body still to come.
/// A request of which nothing was sent is tried once more, on a fresh connection. So is one without a body that the
/// other side has refused without processing it, on another connection.
///
/// # Errors
/// The record and the reason, when there is no answer. The record knows whether anything has reached the other side.
pub async fn forward(
    forward: ForwardRequest,
    record: Record,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<Response<ResponseBody>, (AttemptRecord, Reason)> {
    let (response, state) = exchange(forward, record, ExchangeKind::Plain, open).await?;
    Ok(state.into_response(response))
}

/// The same for a request that asks to change the protocol to `websocket`, and was granted it.
///
/// # Errors
/// As [`forward`].
pub async fn upgrade(
    forward: ForwardRequest,
    record: Record,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<UpgradeOutcome, (AttemptRecord, Reason)> {
    let (mut response, state) = exchange(forward, record, ExchangeKind::Websocket, open).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(UpgradeOutcome::Declined(state.into_response(response)));
    }
    match into_raw_stream(hyper::upgrade::on(&mut response)).await {
        Some(upstream) => Ok(UpgradeOutcome::Switched { response: switching_protocols(response), upstream, record: state.record }),
        None => Err((AttemptRecord::Sent(state.fail(Reason::UpstreamClosed)), Reason::UpstreamClosed)),
    }
}

/// What the request may be answered with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExchangeKind {
    Plain,
    Websocket,
}

/// What belongs to an answer until its end.
struct ResponseState {
    upstream: HttpUpstream,
    /// The request was HEAD.
    is_head: bool,
    quota: Rc<UpstreamQuota>,
    meter: Rc<RequestBodyMeter>,
    record: SentRecord,
    pool: Rc<Pool>,
    in_flight: Rc<InFlight>,
    secret: Option<Arc<Secret>>,
}

impl ResponseState {
    fn fail(mut self, reason: Reason) -> SentRecord {
        self.in_flight.end();
        self.record.add_bytes(self.meter.bytes(), 0);
        self.record.set_close_reason(reason);
        self.record
    }

    fn into_response(mut self, response: Response<UpstreamBody>) -> Response<ResponseBody> {
        let is_bodiless = self.is_head || is_bodiless(response.status());
        if is_bodiless && declares_body(response.headers()) {
            // Some servers send the body all the same, and late.
            self.upstream.pin_to(&self.quota);
        }
        let lease = PooledUpstream::new(self.upstream, self.pool);
        let forwarded = |body| ForwardedBody::new((body, is_bodiless), self.meter, self.record, lease, self.in_flight);
        client_response(response, |body| forwarded(body).with_echo_scanner(self.secret))
    }
}

/// Exists while there is no answer. If the exchange is cut or the caller leaves, its drop writes that to the record.
struct PendingGuard<'a> {
    record: &'a mut Record,
    in_flight: &'a InFlight,
    /// Tells whether the request has left on the current connection.
    marker: Option<SendMarker>,
    /// The request has left on an earlier connection, and may have been acted on.
    was_sent: bool,
    /// Counts how much of the body has left. `None` when the wait is over.
    meter: Option<&'a RequestBodyMeter>,
}

impl PendingGuard<'_> {
    fn was_sent(&self) -> bool {
        self.was_sent || self.marker.as_ref().is_some_and(SendMarker::was_sent)
    }

    /// The request is tried on `upstream` now.
    fn start_attempt(&mut self, upstream: &HttpUpstream) {
        self.was_sent = self.was_sent();
        self.marker = Some(upstream.send_marker());
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.record.add_bytes(self.meter.map_or(0, RequestBodyMeter::bytes), 0);
        self.record.abort(self.was_sent(), self.in_flight.aborted_by().unwrap_or(Reason::Aborted));
    }
}

async fn exchange(
    forward: ForwardRequest,
    mut record: Record,
    kind: ExchangeKind,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<(Response<UpstreamBody>, ResponseState), (AttemptRecord, Reason)> {
    let ForwardRequest { request, meter, pool, quota, in_flight, secret } = forward;
    in_flight.start();
    let is_head = request.method() == Method::HEAD;
    let on_interim = interim_handler(&meter, in_flight.interims(), secret.as_ref());
    let (result, was_sent) = {
        let mut pending =
            PendingGuard { record: &mut record, in_flight: &in_flight, marker: None, was_sent: false, meter: Some(&meter) };
        let result = send_with_retries((request, on_interim), &meter, (&pool, &quota), &mut pending, open).await;
        pending.meter = None;
        (result, pending.was_sent())
    };
    // Without an answer, or after a refusal, a body that is held back is not sent.
    meter.on_response(!result.as_ref().is_ok_and(|(response, _)| response.status().as_u16() < 400));
    let (response, upstream) = match result {
        Ok(result) => result,
        Err(reason) => return Err(record_failure(record.after_attempt(was_sent), reason, &meter, &in_flight)),
    };
    let mut record = record.into_sent();
    let validated = validate_response(response, kind, pool.limits(), &mut record).and_then(|response| {
        let phrase = response.extensions().get::<ReasonPhrase>().map_or(&b""[..], ReasonPhrase::as_bytes);
        let leaks_secret = |secret: &Arc<Secret>| secret.appears_in_headers(response.headers()) || secret.appears_in(phrase);
        let leaks_secret = secret.as_ref().is_some_and(leaks_secret);
        if leaks_secret { Err(Reason::CredentialEchoed) } else { Ok(response) }
    });
    match validated {
        Ok(response) => Ok((response, ResponseState { upstream, is_head, quota, meter, record, pool, in_flight, secret })),
        Err(reason) => Err(record_failure(AttemptRecord::Sent(record), reason, &meter, &in_flight)),
    }
}

fn record_failure(mut record: AttemptRecord, reason: Reason, meter: &RequestBodyMeter, in_flight: &InFlight) -> (AttemptRecord, Reason) {
    // If the request's body was given up here, that is the reason, whatever the other side made of it.
    let reason = match (meter.is_timed_out(), meter.has_bad_chunks()) {
        (true, _) => Reason::BodyTimeout,
        (_, true) => Reason::CredentialUnavailable,
        (false, false) => reason,
    };
    in_flight.end();
    record.add_bytes(meter.bytes(), 0);
    record.set_close_reason(reason);
    (record, reason)
}

/// Hears of interim answers: 100 lets a body go that is held back, the others are for the caller.
fn interim_handler(meter: &RequestBodyMeter, interims: &InterimResponses, secret: Option<&Arc<Secret>>) -> impl InterimHandler {
    let (continue_signal, interims, secret) = (meter.continue_signal(), interims.clone(), secret.cloned());
    move |status: StatusCode, headers: &HeaderMap| {
        if status == StatusCode::CONTINUE {
            if let Some(continue_signal) = &continue_signal {
                continue_signal.release();
            }
            return;
        }
        if secret.as_ref().is_some_and(|secret| secret.appears_in_headers(headers)) {
            return;
        }
        let (mut interim, ()) = Response::new(()).into_parts();
        interim.status = status;
        interim.headers.clone_from(headers);
        strip_response_headers(&mut interim.headers);
        interim.headers.remove(header::CONTENT_LENGTH);
        // No gate has seen the interim answers of HTTP/2.
        if check_response(&interim, &MessageLimits::default()).is_ok() {
            interims.push(Response::from_parts(interim, ()));
        }
    }
}

async fn send_with_retries(
    (mut request, on_interim): (Request<RequestBody>, impl InterimHandler),
    meter: &RequestBodyMeter,
    (pool, quota): (&Pool, &Rc<UpstreamQuota>),
    pending: &mut PendingGuard<'_>,
    open: impl AsyncFn(&mut Record) -> Result<Stream, Reason>,
) -> Result<(Response<UpstreamBody>, HttpUpstream), Reason> {
    let can_retry = request.method().is_safe() && request.body().is_end_stream();
    let mut requirements = ConnectionRequirements { quota, non_retryable: !can_retry, newer_than: None };
    let mut pooled = pool.checkout(requirements);
    let (mut retried, mut downgraded) = (false, false);
    loop {
        let is_fresh = pooled.is_none();
        let mut upstream = match pooled.take() {
            Some(upstream) => upstream,
            // Boxed: dialling is rare and its state is large, and hyper copies the future of every request into its place.
            None => match Box::pin(pool.open(requirements, open(pending.record))).await {
                Ok(upstream) => upstream,
                Err(reason) => return Err(if downgraded { Reason::UpstreamMalformed } else { reason }),
            },
        };
        record_address(&upstream, pending.record);
        pending.start_attempt(&upstream);
        let sent = send(&mut upstream, request, &on_interim, (meter, pending.in_flight.response_timeout()), !is_fresh).await;
        // The next try takes no pooled connection that is older than this.
        requirements.newer_than = Some(Instant::now());
        match sent {
            Ok(response) => return Ok((response, upstream)),
            Err(SendFailure::Failed(reason, detail)) => return Err(with_detail(pending.record, reason, detail)),
            Err(SendFailure::Unsent(unsent)) if !is_fresh => request = *unsent,
            Err(SendFailure::Unprocessed(refused)) if !retried => {
                request = *refused;
                pending.marker = None;
                retried = true;
            }
            Err(SendFailure::IdleClosed(lost)) if !retried => {
                request = *lost;
                retried = true;
            }
            Err(SendFailure::Http2Unusable(retry)) => {
                let may_downgrade = pool.fall_back_to_http1() && !std::mem::replace(&mut downgraded, true);
                request = *retry.filter(|_| may_downgrade).ok_or(Reason::UpstreamMalformed)?;
            }
            Err(SendFailure::Unsent(_) | SendFailure::Unprocessed(_) | SendFailure::IdleClosed(_)) => {
                return Err(Reason::UpstreamClosed);
            }
        }
    }
}

fn with_detail(record: &mut Record, reason: Reason, detail: &'static str) -> Reason {
    if !detail.is_empty() {
        record.set_detail(detail);
    }
    reason
}

/// Writes down where the connection leads: an earlier call may have opened it.
fn record_address(upstream: &HttpUpstream, record: &mut Entry) {
    if let Some(addr) = upstream.addr() {
        record.set_dialed_addr(addr);
    }
}

fn validate_response(
    response: Response<UpstreamBody>,
    kind: ExchangeKind,
    limits: &MessageLimits,
    record: &mut Entry,
) -> Result<Response<UpstreamBody>, Reason> {
    // A change that was not granted would take its bytes out of HTTP, and nobody would have decided on them.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && !(kind == ExchangeKind::Websocket && is_websocket_upgrade(response.headers()))
    {
        record.set_detail(RejectReason::UnsolicitedUpgrade.as_str());
        return Err(Reason::UpstreamMalformed);
    }
    let (head, body) = response.into_parts();
    if head.version == http::Version::HTTP_2
        && let Err(rejection) = check_response(&head, limits)
    {
        record.set_detail(rejection.as_str());
        return Err(Reason::UpstreamMalformed);
    }
    record.set_status(head.status.as_u16());
    Ok(Response::from_parts(head, body))
}

/// Whether an answer announces a body. Those to HEAD and some others do so without having one.
fn declares_body(headers: &HeaderMap) -> bool {
    let length = headers.get(header::CONTENT_LENGTH);
    length.is_some_and(|length| length != "0") || headers.contains_key(header::TRANSFER_ENCODING)
}

fn client_response(response: Response<UpstreamBody>, body: impl FnOnce(UpstreamBody) -> ForwardedBody) -> Response<ResponseBody> {
    let (mut head, incoming) = response.into_parts();
    strip_response_headers(&mut head.headers);
    head.version = http::Version::HTTP_11;
    if head.status == StatusCode::NO_CONTENT {
        // RFC 9110, section 8.6. Some clients would wait for the announced bytes.
        head.headers.remove(header::CONTENT_LENGTH);
    }
    if head.status.canonical_reason().is_none() {
        head.extensions.get_or_insert(EMPTY_REASON_PHRASE);
    }
    Response::from_parts(head, ResponseBody::Forwarded(Box::new(body(incoming))))
}

/// The 101 for the caller, re-made as other answers are.
fn switching_protocols(mut response: Response<UpstreamBody>) -> Response<ResponseBody> {
    let headers = response.headers_mut();
    strip_response_headers(headers);
    headers.remove(header::CONTENT_LENGTH);
    set_websocket(headers);
    response.map(|_| ResponseBody::Text(Full::default()))
}
