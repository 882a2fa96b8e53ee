//! The HTTP/1.1 server: hyper, behind the framing validator.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nova_audit::Reason;
use nova_framing::InsertQueue;
use nova_framing::io::ValidatedIo;
use tokio::time::Instant;

use super::graceful::{GracefulShutdown, until_idle};
use super::unserved::UnservedGuard;
use super::{CallState, NoResponseError, PrepareError, ProxySide, ServeOutcome, forward, mcp, still_allows, upgrade};
use crate::cause::log_cause;
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::reply::raw_framing_error_response;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::net::stream::PrefixedStream;
use crate::protocol::headers::wants_trailers;

/// How long a connection is idle before hyper is dropped, which frees at least 16 KiB of buffers.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

type ClientIo = Box<ValidatedIo<PrefixedStream>>;

/// Serves an HTTP/1 connection.
pub(crate) async fn serve(
    side: &impl ProxySide,
    stream: PrefixedStream,
    close_watcher: &mut CloseWatcher,
) -> ServeOutcome {
    let mut io = Box::new(
        ValidatedIo::server(stream, side.limits().request_head)
            .with_close_delimited_hook(PrefixedStream::set_reset_on_drop)
            .with_rejection_responder(raw_framing_error_response),
    );

    let call = CallState::new(side, Some(io.handle()));
    let close_reason = loop {
        io = match Box::pin(serve_requests(side, &call, io, close_watcher)).await {
            ControlFlow::Continue(io) => io,
            ControlFlow::Break(reason) => break reason,
        };
        if !wait_for_activity(side, &call, &mut io, close_watcher).await {
            break Reason::Reset;
        }
    };

    let close_reason = match call.pending_upgrade.take() {
        None => {
            Box::pin(call.close_denied_upgrade()).await;
            close_reason
        }
        // A connection that is shutting down must not start a WebSocket.
        Some(pending_upgrade) if close_reason == Reason::Done => {
            Box::pin(upgrade::proxy_upgraded(side, *pending_upgrade, close_watcher)).await
        }
        Some(pending_upgrade) => {
            pending_upgrade.abort(close_reason).await;
            close_reason
        }
    };
    ServeOutcome { reason: close_reason, violation: call.unrecorded_violation() }
}

/// Runs hyper until the connection closes, or returns the stream once it has been idle for [`RELEASE_DELAY`].
async fn serve_requests(
    side: &impl ProxySide,
    call: &CallState,
    io: ClientIo,
    close_watcher: &mut CloseWatcher,
) -> ControlFlow<Reason, ClientIo> {
    let validator = io.handle();
    let inserts = io.inserts();

    // The guard is created outside the future because hyper may drop the future unpolled if it reads EOF right after
    // the request.
    let service = service_fn(|request: Request<Incoming>| {
        let pending = UnservedGuard::new(side, call, request.method());
        // Boxed, or hyper would move the future and keep its memory between requests.
        Box::pin(handle_request(side, call, request.map(InboundBody::from), pending, &inserts))
    });

    let mut connection = http1::Builder::new()
        .timer(call.in_flight.timer.clone())
        .header_read_timeout(side.limits().idle_timeout)
        .max_buf_size(side.limits().request_head.buffer_bytes())
        // Some clients treat the case of a name as data, such as the keys of S3 metadata.
        .preserve_header_case(true)
        .keep_alive(!side.accepted_during_drain())
        .serve_connection(TokioIo::new(*io), service)
        .with_upgrades();

    let mut last_write = (validator.write_count(), Instant::now());
    let mut release = poll_fn(|cx| {
        if !validator.is_idle() {
            return Poll::Pending;
        }
        if last_write.0 != validator.write_count() {
            last_write = (validator.write_count(), Instant::now());
        }
        call.in_flight.timer.poll_until(last_write.1 + RELEASE_DELAY, cx)
    });

    let mut graceful_reason = None;
    let mut shutdown = None;
    let set_busy = close_watcher.activity();
    let (close_reason, abort_reason) = loop {
        let reason = tokio::select! {
            biased;
            event = close_watcher.next() => match event {
                ConnectionEvent::Draining if side.accepted_during_drain() => continue,
                // The next response is the last and carries `Connection: close`.
                ConnectionEvent::Draining => {
                    call.close_after_response();
                    shutdown = Some(GracefulShutdown::start(side.endpoint()));
                    continue;
                }
                ConnectionEvent::Shutdown(reason) => reason,
                ConnectionEvent::LifetimeExpired => Reason::MaxLifetime,
                ConnectionEvent::Abort(reason) => break (reason, reason),
                ConnectionEvent::Closed => break (Reason::Draining, Reason::Draining),
                ConnectionEvent::PolicyChanged if side.is_still_allowed() && still_allows(side, call) => continue,
                ConnectionEvent::PolicyChanged => break (Reason::PolicyRevoked, Reason::PolicyRevoked),
            },
            // An exchange still open after a clean close was abandoned by the client, so it is not attributed to
            // `graceful_reason`.
            result = poll_fn(|cx| {
                let result = Pin::new(&mut connection).poll(cx);
                set_busy(call.in_flight.is_active());
                result
            }) => {
                let Err(error) = result else { break (graceful_reason.unwrap_or(Reason::Done), Reason::Done) };
                log_cause!(&error, "HTTP/1 client connection failed");
                break (Reason::Reset, Reason::Reset);
            }
            // Polled after `connection`, so that a request that has just arrived is picked up first.
            () = &mut release, if graceful_reason.is_none() && shutdown.is_none() => {
                let Some(parts) = connection.into_parts() else { return ControlFlow::Break(Reason::Done) };
                let mut io = Box::new(parts.io.into_inner());
                io.unread(&parts.read_buf);
                return ControlFlow::Continue(io);
            }
            () = until_idle(&mut shutdown, &call.in_flight) => {
                shutdown = None;
                graceful_reason.unwrap_or(Reason::Done)
            }
        };

        graceful_reason = Some(reason);
        Pin::new(&mut connection).graceful_shutdown();
    };

    // Must precede dropping the bodies, whose audit records include the abort reason.
    call.in_flight.abort(abort_reason);
    ControlFlow::Break(close_reason)
}

/// Waits until an idle connection has input or an event for hyper to handle. Returns `false` on the idle timeout.
async fn wait_for_activity(
    side: &impl ProxySide,
    call: &CallState,
    io: &mut ClientIo,
    close_watcher: &mut CloseWatcher,
) -> bool {
    let deadline = Instant::now() + side.limits().idle_timeout.saturating_sub(RELEASE_DELAY);
    loop {
        tokio::select! {
            biased;
            event = close_watcher.next() => if event != ConnectionEvent::PolicyChanged || !side.is_still_allowed() {
                close_watcher.defer(event);
                return true;
            },
            () = poll_fn(|cx| io.poll_readable(cx)) => return true,
            () = poll_fn(|cx| call.in_flight.timer.poll_until(deadline, cx)) => return false,
        }
    }
}

/// Handles one request, adding `Connection: close` if needed. An error closes the connection without a response.
pub(super) async fn handle_request<S: ProxySide>(
    side: &S,
    call: &CallState,
    mut request: Request<InboundBody>,
    pending: UnservedGuard<'_, S>,
    inserts: &InsertQueue,
) -> Result<Response<ResponseBody>, NoResponseError> {
    side.audit().throttle(side.spec(), side.client_addr()).await;
    pending.disarm();

    if request.method() == Method::CONNECT
        && let Some(response) = Box::pin(side.open_tunnel(&mut request, call)).await
    {
        return Ok(response);
    }

    let is_http11 = request.version() == Version::HTTP_11;
    let accepts_trailers = is_http11 && wants_trailers(request.headers());

    if let Some(on_upgrade) = request.extensions_mut().remove::<OnUpgrade>() {
        call.set_client_upgrade(on_upgrade);
    }

    let prepared = match side.prepare(request, call) {
        Ok(prepared) => Ok(prepared),
        Err(PrepareError::Denied(denial)) => Err(denial),
        Err(PrepareError::Deferred(deferred)) => Box::pin(mcp::resume(side, *deferred, call)).await?,
    };

    let (mut response, is_last) = match prepared {
        Ok(prepared) => {
            let meter = Rc::clone(&prepared.forward.meter);
            let mut forwarding = pin!(forward(side, prepared, call));
            let response = poll_fn(|cx| {
                let polled = forwarding.as_mut().poll(cx);
                // HTTP/1.0 has no 1xx responses.
                if is_http11 {
                    call.in_flight.interims().send(cx, |interim| inserts.push_interim(&interim));
                }
                polled
            });

            let response = response.await?;
            // hyper cannot read another request if the upstream responds without consuming this request's body.
            let is_error = !response.status().is_success() && matches!(response.body(), ResponseBody::Forwarded(_));

            // When connections are queued for admission, do not hold a reservation while idle.
            (response, is_error && !meter.is_done() || side.endpoint().is_crowded(side.flow()))
        }
        Err(denial) => {
            side.audit().throttle_denial(&side.spec().pod_uid).await;
            (*denial, false)
        }
    };

    if accepts_trailers {
        forward_trailers(&mut response, inserts);
    }

    let status = response.status();
    if (is_last || call.should_close(status)) && status != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }

    Ok(response)
}

/// Forwards trailers to a client that accepts them.
///
/// An HTTP/2 response may have both trailers and a length, but HTTP/1.1 needs chunked encoding for trailers. If the
/// response declares trailers, `Content-Length` is removed.
fn forward_trailers(response: &mut Response<ResponseBody>, inserts: &InsertQueue) {
    response.body_mut().set_trailer_sink(inserts.clone());
    let has_both = [header::CONTENT_LENGTH, header::TRAILER].iter().all(|name| response.headers().contains_key(name));
    if has_both && response.body_mut().hide_length() {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
}
