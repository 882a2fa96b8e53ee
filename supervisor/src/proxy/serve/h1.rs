//! The HTTP/1.1 server: hyper, behind the gate that validates message framing.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::graceful::{GracefulShutdown, until_idle};
use super::unserved::UnservedGuard;
use super::{CallState, NoResponseError, ProxySide, ServeOutcome, forward, still_allows, upgrade};
use crate::cause::log_cause;
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::reply::raw_gate_error_response;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::net::stream::PrefixedStream;
use crate::protocol::framing::InsertQueue;
use crate::protocol::framing::io::GatedIo;
use crate::protocol::headers::wants_trailers;
use crate::reason::Reason;

/// Serves an HTTP/1 connection.
pub async fn serve(side: &impl ProxySide, stream: PrefixedStream, mut close_watcher: CloseWatcher) -> ServeOutcome {
    let io = GatedIo::server(stream, side.limits().request_head)
        .with_close_delimited_hook(PrefixedStream::set_reset_on_drop)
        .with_rejection_responder(raw_gate_error_response);
    let call = CallState::new(side, Some(io.handle()));
    let inserts = io.inserts();
    let close_reason = {
        // The guard is created outside the future because hyper may drop the future unpolled if it reads EOF right
        // after the request.
        let service = service_fn(|request: Request<Incoming>| {
            let pending = UnservedGuard::new(side, &call, request.method());
            handle_request(side, &call, request, pending, &inserts)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(side.limits().idle_timeout)
            .max_buf_size(side.limits().request_head.buffer_bytes())
            // Some clients treat the case of a name as data, such as the keys of S3 metadata.
            .preserve_header_case(true)
            .keep_alive(!side.accepted_during_drain())
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        let mut graceful_reason = Reason::Done;
        let mut shutdown = None;
        let set_busy = close_watcher.activity();
        let (close_reason, abort_reason) = loop {
            tokio::select! {
                biased;
                event = close_watcher.next() => match event {
                    ConnectionEvent::Draining if side.accepted_during_drain() => {}
                    // The next response is the last and carries `Connection: close`.
                    ConnectionEvent::Draining => {
                        call.close_after_response();
                        shutdown = Some(GracefulShutdown::start(side.endpoint()));
                    }
                    ConnectionEvent::Shutdown(reason) => {
                        graceful_reason = reason;
                        connection.as_mut().graceful_shutdown();
                    }
                    ConnectionEvent::LifetimeExpired => {
                        graceful_reason = Reason::MaxLifetime;
                        connection.as_mut().graceful_shutdown();
                    }
                    ConnectionEvent::Abort(reason) => break (reason, reason),
                    ConnectionEvent::Closed => break (Reason::Draining, Reason::Draining),
                    ConnectionEvent::PolicyChanged if side.is_still_allowed() && still_allows(side, &call) => {}
                    ConnectionEvent::PolicyChanged => break (Reason::PolicyRevoked, Reason::PolicyRevoked),
                },
                // An exchange still open after a clean close was abandoned by the client, so it is not attributed to
                // `graceful_reason`.
                result = poll_fn(|cx| {
                    let result = connection.as_mut().poll(cx);
                    set_busy(call.in_flight.is_active());
                    result
                }) => {
                    let Err(error) = result else { break (graceful_reason, Reason::Done) };
                    log_cause!(&error, "HTTP/1 client connection failed");
                    break (Reason::Reset, Reason::Reset);
                }
                // Polled after `connection`, so that a request that has just arrived is picked up first.
                () = until_idle(&mut shutdown, &call.in_flight) => {
                    shutdown = None;
                    connection.as_mut().graceful_shutdown();
                }
            }
        };
        // Must precede dropping the bodies, whose audit records include the abort reason.
        call.in_flight.abort(abort_reason);
        close_reason
    };
    let close_reason = match call.pending_upgrade.take() {
        None => {
            call.close_denied_upgrade().await;
            close_reason
        }
        // A connection that is shutting down must not start a WebSocket.
        Some(pending_upgrade) if close_reason == Reason::Done => {
            upgrade::proxy_upgraded(side, pending_upgrade, &mut close_watcher).await
        }
        Some(pending_upgrade) => {
            pending_upgrade.abort(close_reason).await;
            close_reason
        }
    };
    ServeOutcome { reason: close_reason, violation: call.unrecorded_violation() }
}

/// Handles one request, adding `Connection: close` if needed. An error closes the connection without a response.
async fn handle_request<S: ProxySide>(
    side: &S,
    call: &CallState,
    request: Request<Incoming>,
    pending: UnservedGuard<'_, S>,
    inserts: &InsertQueue,
) -> Result<Response<ResponseBody>, NoResponseError> {
    let is_connect = request.method() == Method::CONNECT;
    let mut response = dispatch(side, call, request, pending, inserts).await?;
    let status = response.status();
    let switches_protocol = status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success());
    if call.should_close(status) && !switches_protocol {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

async fn dispatch<S: ProxySide>(
    side: &S,
    call: &CallState,
    request: Request<Incoming>,
    pending: UnservedGuard<'_, S>,
    inserts: &InsertQueue,
) -> Result<Response<ResponseBody>, NoResponseError> {
    side.audit().throttle(side.spec(), side.client_addr()).await;
    pending.disarm();
    let request = match side.respond_locally(request, call).await {
        Ok(response) => return Ok(response),
        Err(request) => request,
    };
    let is_http11 = request.version() == Version::HTTP_11;
    let accepts_trailers = is_http11 && wants_trailers(request.headers());
    let mut request = request.map(InboundBody::from);
    let on_upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let prepared = side.prepare(request, call);
    let prepared = match (prepared, on_upgrade) {
        (Ok(allowed), Some(on_upgrade)) if allowed.is_upgrade() => {
            return upgrade::forward_handshake(side, allowed, call, on_upgrade).await;
        }
        (prepared, Some(on_upgrade)) => {
            call.set_denied_upgrade(on_upgrade);
            prepared
        }
        (prepared, None) => prepared,
    };
    let allowed = match prepared {
        Ok(allowed) => allowed,
        Err(denial) => {
            side.audit().throttle_denial(&side.spec().pod_uid).await;
            return Ok(*denial);
        }
    };
    let meter = Rc::clone(&allowed.forward.meter);
    let mut forwarding = pin!(forward(side, allowed, call));
    let response_future = poll_fn(|cx| {
        let polled = forwarding.as_mut().poll(cx);
        // HTTP/1.0 has no 1xx responses.
        let send_interim = |interim| {
            if is_http11 {
                inserts.push_interim(&interim)
            }
        };
        call.in_flight.interims().send(cx, send_interim);
        polled
    });
    let mut response = response_future.await?;
    if accepts_trailers {
        response = with_trailers(response, inserts);
    }
    // hyper cannot read another request if the upstream responds without consuming this request's body.
    let is_upstream_error = !response.status().is_success() && matches!(response.body(), ResponseBody::Forwarded(_));
    let is_early_response = is_upstream_error && !meter.is_done();
    // When connections are queued for admission, do not hold a reservation while idle.
    if is_early_response || side.endpoint().is_crowded(side.flow()) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Forwards trailers to a client that accepts them.
///
/// An HTTP/2 response may have both trailers and a length, but HTTP/1.1 needs chunked encoding for trailers. If the
/// response declares trailers, `Content-Length` is removed.
fn with_trailers(mut response: Response<ResponseBody>, inserts: &InsertQueue) -> Response<ResponseBody> {
    response.body_mut().set_trailer_sink(inserts.clone());
    let has_both = [header::CONTENT_LENGTH, header::TRAILER].iter().all(|name| response.headers().contains_key(name));
    if has_both && response.body_mut().hide_length() {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response
}
