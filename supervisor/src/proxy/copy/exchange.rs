//! Forwards one permitted HTTP request upstream and relays the response.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Body;
use nova_audit::{DetailCode, GrpcStatus, Reason, SkipAction};
use nova_framing::{MessageLimits, RejectReason, check_response};

use crate::audit::{AttemptRecord, Entry, Record};
use crate::conn::body::{
    EarlyUpload, ForwardedBody, RequestBodyMeter, ResponseBody, Upload, UploadLimits, is_bodiless,
};
use crate::conn::reply::{DECISION_ID, decision_id_header};
use crate::conn::{Exchange, InterimResponses};
use crate::credentials::{ResponseScanner, Secret, SentToken};
use crate::dial::{
    Attempt, ConnectionRequirements, HttpUpstream, InterimHandler, OpenedUpstream, OutboundRequest, Pool,
    PooledUpstream, ResponseTimeout, Selection, SendError, SendMarker, UpstreamProtocol, UpstreamResponse, send,
};
use crate::endpoint::quota::UpstreamQuota;
use crate::limits::dial_queue::Ticket;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::headers::{GRPC_STATUS, is_websocket_upgrade, set_websocket, strip_response_headers};
use crate::protocol::message::{Headers, Message, ResponseParts};

/// Maximum attempts for one request. Three replicas may fail at once, for example with their node.
const MAX_ATTEMPTS: usize = 4;

/// A permitted request, ready to be forwarded.
pub(crate) struct ForwardRequest<R> {
    /// The request, rebuilt from parsed values with a canonical target and sanitized headers.
    pub request: R,
    pub meter: Rc<RequestBodyMeter>,
    /// The upstream connections that may carry the request.
    pub pool: Rc<Pool>,
    /// Limits the upstream connections that the client's connection may open.
    pub quota: Rc<UpstreamQuota>,
    /// The secret injected into the request, which must not appear in the response.
    pub secret: Option<Arc<Secret>>,
    /// The short-lived token in the request, which is renewed if the upstream rejects it.
    pub token: Option<Box<SentToken>>,
}

/// The part of an exchange that its client's connection must drive besides the response.
pub(crate) enum Continuation {
    None,
    /// The request is still being sent. Unless `keeps_alive` is set, it is the last on an HTTP/1 client's connection.
    Upload {
        upload: EarlyUpload,
        keeps_alive: bool,
    },
    Switched(Box<SwitchedUpstream>),
}

/// An upstream connection that has switched to WebSocket.
pub(crate) struct SwitchedUpstream {
    /// Includes any bytes read after the 101.
    pub stream: PrefixedStream,
    /// The handshake, which lasts until the client's connection has switched too.
    pub exchange: Exchange,
}

/// Drop guard held while awaiting the response. If the exchange is aborted or the client disconnects, it notes that in
/// the audit record.
struct PendingGuard<'a> {
    exchange: &'a Exchange,
    /// Tracks whether the request was sent on the current connection.
    marker: Option<SendMarker>,
    /// Whether the request was sent on an earlier connection and may have been processed.
    was_sent: bool,
}

impl PendingGuard<'_> {
    fn was_sent(&self) -> bool {
        self.was_sent || self.marker.as_ref().is_some_and(SendMarker::was_sent)
    }

    /// Starts tracking an attempt on `upstream`.
    fn start_attempt(&mut self, upstream: &HttpUpstream) {
        self.was_sent = self.was_sent();
        self.marker = Some(upstream.send_marker());
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let reason = self.exchange.in_flight().aborted_by().unwrap_or(Reason::Aborted);
        self.exchange.record().abort(self.was_sent(), reason);
    }
}

/// Sends the request on a pooled connection, or on a new one from `open`, and returns the response with a streaming
/// body. A 101 response is valid only if `is_websocket` is set, and comes with its connection.
///
/// A request that was not processed is retried on other addresses, or once on the same one. Fails with the audit record
/// and the reason if there is no valid response. The record notes whether any of the request was sent.
pub(crate) async fn forward<R: OutboundRequest>(
    forward: ForwardRequest<R>,
    exchange: Exchange,
    is_websocket: bool,
    is_http2_client: bool,
    open: impl AsyncFn(&Selection, Ticket, &mut Record) -> Result<Stream, Reason>,
) -> Result<(Message<R::ResponseHead, ResponseBody>, Continuation), (AttemptRecord, Reason)> {
    let ForwardRequest { request, meter, pool, quota, secret, token } = forward;
    let is_head = request.method() == Method::HEAD;

    let on_interim = interim_handler(&meter, exchange.in_flight().interims(), secret.as_ref());
    let (result, was_sent) = {
        let mut pending = PendingGuard { exchange: &exchange, marker: None, was_sent: false };
        let result = send_with_retries(request, on_interim, &pool, &quota, &mut pending, open).await;
        (result, pending.was_sent())
    };

    // After a failure or an error status, a body waiting for `100 Continue` is not sent.
    let was_withheld =
        meter.on_response(!result.as_ref().is_ok_and(|(response, _)| response.head.status().as_u16() < 400));
    let (UpstreamResponse { mut head, body, upload }, mut upstream) = match result {
        Ok(result) => result,
        Err(reason) => return Err(fail(exchange, was_sent, reason)),
    };

    // Before validation, because a rejection often echoes the token.
    if let Some(token) = token
        && is_unauthenticated(&head)
    {
        token.report_rejection();
    }

    exchange.record().mark_sent();
    let validated = validate_response(&head, is_websocket, secret.as_deref(), &mut exchange.record());
    if let Err(reason) = validated {
        return Err(fail(exchange, true, reason));
    }

    if head.status() == StatusCode::SWITCHING_PROTOCOLS {
        return match upstream.take_upgraded().await {
            Some(stream) => {
                let switched = Box::new(SwitchedUpstream { stream, exchange });
                Ok((switching_protocols(head), Continuation::Switched(switched)))
            }
            None => Err(fail(exchange, true, Reason::UpstreamClosed)),
        };
    }

    let is_bodiless = is_head || is_bodiless(head.status());
    let secret = secret.filter(|_| !is_bodiless && !body.is_end_stream());
    let scanner = match secret.map(|secret| ResponseScanner::new(secret, head.status(), head.headers())).transpose() {
        Ok(scanner) => scanner,
        Err(error) => {
            exchange.record().set_detail(error.detail());
            exchange.record().set_fault(error.to_string());
            return Err(fail(exchange, true, Reason::CredentialEchoed));
        }
    };

    // Some servers send a late body after HEAD or 304. Others leave a rejected body unread, and quote it in their answer
    // to the next request. Neither may reach another client.
    let has_rejected_body = head.status().as_u16() >= 400 && meter.bytes() > 0;
    if is_head || head.status() == StatusCode::NOT_MODIFIED || has_rejected_body {
        upstream.pin_to(&quota);
    }

    // A client usually gives up a rejected upload, but a login needs both of its connections for the next step.
    let is_accepted = head.status().is_success();
    let is_login = pool.is_session();
    let keeps_alive = |upload: &dyn Upload| (is_accepted || is_login) && !was_withheld && upload.is_persistent();

    let keeps_alive = upload.as_deref().is_none_or(keeps_alive);
    // A server that has declined a body may not expect it, although it was sent after a timeout.
    let has_declined_body = !is_accepted && meter.continue_signal().is_some();
    if !keeps_alive || (!is_login && (has_declined_body || upstream.is_callee_uploading(head.headers()))) {
        upstream.retire();
    }

    let upload = upload.map(|upload| {
        let limits = match (is_accepted, was_withheld) {
            (true, _) => UploadLimits::accepted(exchange.in_flight().response_timeout()),
            (false, true) => UploadLimits::DECLINED,
            (false, false) => UploadLimits::rejected(is_http2_client, is_login),
        };
        EarlyUpload::new(upload, limits)
    });

    let id = upstream.is_supervisor_error(head.headers()).then(|| decision_id_header(&exchange.record()));
    sanitize_response(&mut head, id);
    exchange.record().read_grpc_status(head.headers());

    let upstream = PooledUpstream::new(upstream, pool);
    let body = ForwardedBody::new(body, is_bodiless, exchange, upstream, upload.clone(), scanner);
    let continuation = upload.map_or(Continuation::None, |upload| Continuation::Upload { upload, keeps_alive });
    Ok((Message { head, body: ResponseBody::Forwarded(body) }, continuation))
}

/// Ends an exchange that has no valid response.
fn fail(exchange: Exchange, was_sent: bool, reason: Reason) -> (AttemptRecord, Reason) {
    // A locally aborted request body is the root cause, however the upstream reacted.
    let meter = exchange.request();
    let reason = match (meter.is_timed_out(), meter.has_bad_chunks()) {
        (true, _) => Reason::BodyTimeout,
        (_, true) => Reason::CredentialUnavailable,
        (false, false) => reason,
    };

    let mut record = exchange.end().after_attempt(was_sent);
    record.set_close_reason(reason);
    (record, reason)
}

/// Returns the callback for interim responses. A 100 releases a withheld request body, and the others are relayed to
/// the client.
fn interim_handler(
    meter: &RequestBodyMeter,
    interims: &InterimResponses,
    secret: Option<&Arc<Secret>>,
) -> impl InterimHandler {
    let continue_signal = meter.continue_signal();
    let interims = interims.clone();
    let secret = secret.cloned();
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

        // HTTP/2 interim responses have not passed the framing validator.
        if check_response(&interim.headers, &MessageLimits::default()).is_ok() {
            interims.push(Response::from_parts(interim, ()));
        }
    }
}

async fn send_with_retries<R: OutboundRequest>(
    mut request: R,
    on_interim: impl InterimHandler,
    pool: &Rc<Pool>,
    quota: &Rc<UpstreamQuota>,
    pending: &mut PendingGuard<'_>,
    open: impl AsyncFn(&Selection, Ticket, &mut Record) -> Result<Stream, Reason>,
) -> Result<(UpstreamResponse<R>, HttpUpstream), Reason> {
    let exchange = pending.exchange;
    let in_flight = exchange.in_flight();

    let non_retryable = !(request.method().is_safe() && request.body().is_end_stream());
    let mut selection = Selection::default();
    let mut newer_than = None;
    let mut attempts = 0;

    let mut retried = false;
    let mut downgraded = false;
    let mut may_probe = true;
    loop {
        pool.select(&mut selection, &mut exchange.record());
        let requirements =
            ConnectionRequirements { quota, selection: &selection, non_retryable, may_probe, newer_than };
        let (mut upstream, was_idle) = match pool.checkout(requirements) {
            Some(upstream) => (upstream, true),
            // Boxed because dialing is rare, its future is large, and hyper moves every request's future.
            None => match Box::pin(dial(pool, requirements, exchange, &open)).await {
                Ok(opened) => (opened.upstream, opened.was_idle),
                Err(_) if downgraded => return Err(Reason::UpstreamMalformed),
                Err(reason @ Reason::CalleeDenied) => return Err(reason),
                Err(reason) => (pool.checkout_other(requirements).ok_or(reason)?, true),
            },
        };

        // Nothing has been sent, so this is no attempt. Other idle connections may have been dropped as well.
        if upstream.begin_use() && !Box::pin(upstream.probe()).await {
            may_probe = false;
            continue;
        }

        // The address is not yet recorded if an earlier request opened the connection.
        if let Some(addr) = upstream.addr() {
            exchange.record().set_dialed_addr(addr);
        }

        pending.start_attempt(&upstream);
        exchange.record().mark_sending();
        upstream.set_call_id(request.headers_mut(), exchange.record().decision_id());

        let timeout = ResponseTimeout {
            duration: in_flight.response_timeout(),
            meter: exchange.request(),
            timer: &in_flight.timer,
        };
        let attempt = Attempt { on_interim: &on_interim, timeout, limits: pool.limits(), was_idle };
        let error = match send(&mut upstream, request, &attempt).await {
            Ok(response) => return Ok((response, upstream)),
            Err(error) => error,
        };

        // A retry must not use a connection to this address that was pooled before this point.
        newer_than = Some(Instant::now());
        selection.avoid(upstream.addr());
        attempts += 1;

        let can_fail_over = pool.has_alternative(&selection);
        let (retry, reason, detail) = match error {
            SendError::Failed(reason, detail) => return Err(with_detail(&mut exchange.record(), reason, detail)),
            SendError::Unsent(retry) if was_idle || can_fail_over => {
                (retry, Reason::UpstreamClosed, Some(DetailCode::Unsent))
            }
            SendError::Unprocessed(retry) if !retried || can_fail_over => {
                retried = true;
                pending.marker = None;
                (retry, Reason::UpstreamClosed, Some(DetailCode::Unprocessed))
            }
            SendError::IdleClosed(retry) if !retried => {
                retried = true;
                (retry, Reason::UpstreamClosed, Some(DetailCode::IdleClosed))
            }
            SendError::Unavailable(retry) => {
                if !can_fail_over {
                    return Err(Reason::CalleeUnavailable);
                }
                (retry.ok_or(Reason::CalleeUnavailable)?, Reason::CalleeUnavailable, None)
            }
            SendError::Http2Unusable(retry) => {
                let has_fallback = pool.fall_back_to_http1();
                if !has_fallback || downgraded {
                    return Err(Reason::UpstreamMalformed);
                }

                downgraded = true;
                let retry = retry.ok_or(Reason::UpstreamMalformed)?;
                (retry, Reason::UpstreamMalformed, Some(DetailCode::Http2))
            }
            SendError::RequestInBody(retry) => (retry, Reason::Malformed, Some(DetailCode::RequestInBody)),
            SendError::Unsent(_) | SendError::Unprocessed(_) | SendError::IdleClosed(_) => {
                return Err(Reason::UpstreamClosed);
            }
        };

        if attempts == MAX_ATTEMPTS {
            return Err(reason);
        }

        // The server may have seen the request, and can stall the next dial, during which the tick cannot log it.
        exchange.record().write_in_progress();
        exchange.record().add_skipped(upstream.addr(), SkipAction::Retried, reason, detail);
        request = retry;
    }
}

#[expect(
    clippy::await_holding_refcell_ref,
    reason = "nothing else uses the record while the request has no connection"
)]
async fn dial(
    pool: &Rc<Pool>,
    requirements: ConnectionRequirements<'_>,
    exchange: &Exchange,
    open: &impl AsyncFn(&Selection, Ticket, &mut Record) -> Result<Stream, Reason>,
) -> Result<OpenedUpstream, Reason> {
    let record = &mut *exchange.record();
    let opened = pool.open(requirements, |ticket| open(requirements.selection, ticket, record)).await;
    if pool.protocol() == UpstreamProtocol::ProbedHttp2 && matches!(opened, Err(Reason::UpstreamMalformed)) {
        record.set_detail(DetailCode::NoHttp2);
    }

    opened
}

fn with_detail(record: &mut Record, reason: Reason, detail: Option<DetailCode>) -> Reason {
    if detail.is_some() {
        record.set_detail(detail);
    }
    reason
}

/// Returns whether the response has the status 401, or gRPC's equivalent of it.
fn is_unauthenticated(response: &impl ResponseParts) -> bool {
    let grpc_status = response.headers().value_of(GRPC_STATUS).map(GrpcStatus::from_field);
    response.status() == StatusCode::UNAUTHORIZED || grpc_status == Some(GrpcStatus::Unauthenticated)
}

fn validate_response(
    response: &impl ResponseParts,
    is_websocket: bool,
    secret: Option<&Secret>,
    record: &mut Entry,
) -> Result<(), Reason> {
    // An upgrade that was not permitted would let traffic bypass HTTP authorization.
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && !(is_websocket && is_websocket_upgrade(response.headers()))
    {
        record.set_detail(RejectReason::UnsolicitedUpgrade.detail());
        return Err(Reason::UpstreamMalformed);
    }

    record.set_status(response.status().as_u16());
    let phrase = || response.reason_phrase();
    let is_echoed = |secret: &Secret| secret.appears_in_headers(response.headers()) || secret.appears_in(phrase());
    if secret.is_some_and(is_echoed) { Err(Reason::CredentialEchoed) } else { Ok(()) }
}

fn sanitize_response(response: &mut impl ResponseParts, decision_id: Option<HeaderValue>) {
    strip_response_headers(response.headers_mut());
    response.set_http11();

    if response.status() == StatusCode::NO_CONTENT {
        // RFC 9110 section 8.6. Some clients would wait for the declared length.
        response.headers_mut().unset(header::CONTENT_LENGTH);
    }

    if let Some(id) = decision_id {
        response.headers_mut().set(DECISION_ID, &id);
    }
}

/// Builds the 101 response for the client, with sanitized headers.
fn switching_protocols<H: ResponseParts>(mut head: H) -> Message<H, ResponseBody> {
    let headers = head.headers_mut();
    strip_response_headers(headers);
    headers.unset(header::CONTENT_LENGTH);
    set_websocket(headers);
    Message { head, body: ResponseBody::Text(Full::default()) }
}
