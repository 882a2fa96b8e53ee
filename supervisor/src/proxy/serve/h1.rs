//! The HTTP/1 server, behind the framing validator.
//!
//! A connection starts on the [direct path](super::direct). hyper takes over at the first request that needs it, and
//! keeps the connection until that has been idle for [`RELEASE_DELAY`].

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::LazyLock;
use std::task::{Poll, ready};
use std::time::Duration;

use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use nova_audit::Reason;
use nova_framing::direct::Connection;
use nova_framing::io::ValidatedIo;
use nova_framing::{InsertQueue, ValidatorHandle};
use tokio::time::Instant;

use super::direct::{DirectServer, Exit};
use super::graceful::{GracefulShutdown, until_idle};
use super::unserved::UnservedGuard;
use super::{
    CallState, NoResponseError, PrepareError, ProxySide, ServeOutcome, forward, is_probe, mcp, prepare_hyper,
    probe_response, still_allows, upgrade, upload,
};
use crate::cause::log_cause;
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::direct::{DirectConnection, Http1Io};
use crate::conn::reply::raw_framing_error_response;
use crate::conn::{CloseWatcher, ConnectionEvent};
use crate::net::stream::PrefixedStream;
use crate::protocol::headers::wants_trailers;
use crate::protocol::message::Message;
use crate::protocol::preamble::MIN_IDLE_TIME;

/// How long a connection is idle before its buffers are freed.
const RELEASE_DELAY: Duration = Duration::from_secs(1);

/// `NOVA_DIRECT_HTTP1=off` leaves every request to hyper, so that the two paths can be compared.
static IS_DIRECT_ENABLED: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("NOVA_DIRECT_HTTP1").is_none_or(|value| value != "off"));

/// The state of a connection that outlasts the path that is serving it.
struct Http1Server<'a, S> {
    side: &'a S,
    call: &'a CallState,
    validator: ValidatorHandle,
    close_watcher: &'a mut CloseWatcher,
    /// Set once the connection is to close after the current exchange.
    graceful_reason: Option<Reason>,
    shutdown: Option<GracefulShutdown>,
    /// Whether the next event has found the connection idle for [`MIN_IDLE_TIME`].
    is_dormant: bool,
}

/// The reason why [`wait_for_activity`] has returned.
enum Wakeup {
    Input,
    Event,
    IdleTimeout,
}

/// The reason why a path has stopped serving a connection.
enum Turn {
    Idle(Http1Io),
    NeedsHyper(Http1Io),
    Closed(Reason),
}

/// The reason why [`Http1Server::drive`] has returned.
enum Interrupt<T> {
    Finished(T),
    /// The connection must close once the current exchange is complete.
    Shutdown,
    /// The connection has been idle for [`RELEASE_DELAY`].
    Idle,
    Abort(Reason),
}

/// An observation of a connection's output, since hyper does not report when it becomes idle.
struct LastWrite {
    count: u32,
    seen_at: Instant,
}

/// Serves an HTTP/1 connection.
pub(crate) async fn serve(
    side: &impl ProxySide,
    stream: PrefixedStream,
    close_watcher: &mut CloseWatcher,
) -> ServeOutcome {
    let stream = stream.with_write_timeout(side.limits().response_timeout);
    let io = Box::new(
        ValidatedIo::server(stream, side.limits().request_head)
            .with_close_delimited_hook(PrefixedStream::set_reset_on_drop)
            .with_rejection_responder(raw_framing_error_response),
    );

    let call = CallState::new(side, Some(io.handle()));
    let validator = io.handle();
    let mut server = Http1Server {
        side,
        call: &call,
        validator,
        close_watcher,
        graceful_reason: None,
        shutdown: None,
        is_dormant: false,
    };
    let close_reason = server.run(io).await;

    if call.is_uploading() {
        Box::pin(upload::finish_all(side, &[&call], close_watcher)).await;
    }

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

impl<S: ProxySide> Http1Server<'_, S> {
    /// Serves requests, and returns the close reason.
    async fn run(&mut self, mut io: Http1Io) -> Reason {
        prefer_direct(&mut io);

        loop {
            // Boxed, so that an idle connection holds the state of neither path.
            let turn = match Connection::new(io).map(DirectConnection::to_client) {
                Ok(client) => Box::pin(self.run_direct(client)).await,
                Err(io) => Box::pin(self.run_hyper(io)).await,
            };

            io = match turn {
                Turn::Closed(reason) => return reason,
                Turn::NeedsHyper(io) => io,
                Turn::Idle(mut io) => {
                    prefer_direct(&mut io);
                    let released_at = Instant::now();
                    match wait_for_activity(self.side, self.call, &mut io, self.close_watcher).await {
                        Wakeup::Input => {}
                        Wakeup::Event => self.is_dormant = RELEASE_DELAY + released_at.elapsed() >= MIN_IDLE_TIME,
                        Wakeup::IdleTimeout => return Reason::Reset,
                    }
                    io
                }
            };
        }
    }

    async fn run_direct(&mut self, client: Rc<DirectConnection>) -> Turn {
        let server = DirectServer::new(self.side, self.call, &client);
        let mut serving = pin!(server.serve());

        let turn = loop {
            match self.drive(serving.as_mut(), |_| server.waiting_since()).await {
                Interrupt::Shutdown => server.graceful_shutdown(),
                Interrupt::Idle => break client.take_io().map(Turn::Idle),
                Interrupt::Finished(Exit::NeedsHyper) => break client.take_io().map(Turn::NeedsHyper),
                Interrupt::Finished(Exit::Closed) => return self.finish(),
                Interrupt::Abort(reason) => return self.abort(reason),
            }
        };
        turn.unwrap_or(Turn::Closed(Reason::Reset))
    }

    async fn run_hyper(&mut self, io: Http1Io) -> Turn {
        let side = self.side;
        let call = self.call;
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
            .max_header_size(side.limits().request_head.buffer_bytes())
            // Some clients treat the case of a name as data, such as the keys of S3 metadata.
            .preserve_header_case(true)
            .keep_alive(!side.accepted_during_drain() && self.graceful_reason.is_none())
            .serve_connection(TokioIo::new(*io), service)
            .with_upgrades();

        let mut last_write = LastWrite::new(&self.validator);
        loop {
            match self.drive(Pin::new(&mut connection), |validator| last_write.idle_since(validator)).await {
                // hyper would stop reading the upload if it has written its last response.
                Interrupt::Shutdown if call.is_uploading() => self.close_after_grace(),
                Interrupt::Shutdown => Pin::new(&mut connection).graceful_shutdown(),
                Interrupt::Idle => break,
                Interrupt::Finished(()) => return self.finish(),
                Interrupt::Abort(reason) => return self.abort(reason),
            }
        }

        let Some(parts) = connection.into_parts() else { return Turn::Closed(Reason::Done) };
        let mut io = Box::new(parts.io.into_inner());
        io.unread(&parts.read_buf);
        Turn::Idle(io)
    }

    /// Polls `connection` until it finishes, or an event requires its path to act.
    async fn drive<T, E: std::error::Error + 'static>(
        &mut self,
        mut connection: Pin<&mut impl Future<Output = Result<T, E>>>,
        mut idle_since: impl FnMut(&ValidatorHandle) -> Option<Instant>,
    ) -> Interrupt<T> {
        let side = self.side;
        let call = self.call;
        let validator = &self.validator.clone();
        let release_delay = RELEASE_DELAY.min(side.limits().idle_timeout);

        let mut release = poll_fn(|cx| {
            let Some(since) = idle_since(validator).filter(|_| !call.is_uploading()) else { return Poll::Pending };
            ready!(call.in_flight.timer.poll_until(since + release_delay, cx));
            if validator.is_idle() { Poll::Ready(()) } else { Poll::Pending }
        });

        let set_busy = self.close_watcher.activity();
        let reason = loop {
            // A supervisor probes a dormant connection before it sends a request. On any other, one may be on its way.
            let is_dormant = std::mem::take(&mut self.is_dormant);
            let awaits_request = side.is_supervisor() && !is_dormant;

            tokio::select! {
                biased;
                event = self.close_watcher.next() => match event {
                    ConnectionEvent::Draining if side.accepted_during_drain() => {}
                    ConnectionEvent::Draining if awaits_request => self.close_after_grace(),
                    ConnectionEvent::Draining if side.is_supervisor() => break Reason::Done,
                    // The next response is the last and carries `Connection: close`.
                    ConnectionEvent::Draining => {
                        call.close_after_response();
                        self.shutdown = Some(GracefulShutdown::start(side.endpoint(), validator.write_count() > 0));
                    }
                    ConnectionEvent::Shutdown(reason @ Reason::LimitConnections) if awaits_request => self.retire(reason),
                    ConnectionEvent::LifetimeExpired if awaits_request => self.retire(Reason::MaxLifetime),
                    ConnectionEvent::Shutdown(reason) => break reason,
                    ConnectionEvent::LifetimeExpired => break Reason::MaxLifetime,
                    ConnectionEvent::Abort(reason) => return Interrupt::Abort(reason),
                    ConnectionEvent::Closed => return Interrupt::Abort(Reason::Draining),
                    ConnectionEvent::PolicyChanged if side.is_still_allowed() && still_allows(side, call) => {}
                    ConnectionEvent::PolicyChanged => return Interrupt::Abort(Reason::PolicyRevoked),
                },
                result = poll_fn(|cx| {
                    let result = connection.as_mut().poll(cx);
                    let _ = call.poll_upload(cx);
                    set_busy(call.in_flight.is_active());
                    result
                }) => {
                    let result = result.inspect_err(|error| log_cause!(error, "HTTP/1 client connection failed"));
                    return result.map_or(Interrupt::Abort(Reason::Reset), Interrupt::Finished);
                }
                // Polled after `connection`, so that a request that has just arrived is picked up first.
                () = &mut release, if self.graceful_reason.is_none() && self.shutdown.is_none() => {
                    return Interrupt::Idle;
                }
                () = until_idle(&mut self.shutdown, &call.in_flight) => {
                    self.shutdown = None;
                    break self.graceful_reason.unwrap_or(Reason::Done);
                }
            }
        };

        self.graceful_reason = Some(reason);
        Interrupt::Shutdown
    }

    /// Closes the connection with its next response, or once a supervisor would probe it before sending a request.
    fn close_after_grace(&mut self) {
        self.call.close_after_response();
        self.shutdown.get_or_insert_with(|| GracefulShutdown::new(MIN_IDLE_TIME));
    }

    /// Like [`Self::close_after_grace`], for a connection that must not live on as a WebSocket.
    fn retire(&mut self, reason: Reason) {
        self.graceful_reason = Some(reason);
        self.call.refuses_upgrade.set(true);
        self.close_after_grace();
    }

    /// Ends a connection that has closed cleanly. An exchange that is still open was abandoned by the client, so it is
    /// not attributed to `graceful_reason`.
    fn finish(&self) -> Turn {
        self.call.in_flight.abort(Reason::Done);
        Turn::Closed(self.graceful_reason.unwrap_or(Reason::Done))
    }

    /// Must precede dropping the bodies, whose audit records include the abort reason.
    fn abort(&self, reason: Reason) -> Turn {
        self.call.in_flight.abort(reason);
        Turn::Closed(reason)
    }
}

impl LastWrite {
    fn new(validator: &ValidatorHandle) -> Self {
        Self { count: validator.write_count(), seen_at: Instant::now() }
    }

    fn idle_since(&mut self, validator: &ValidatorHandle) -> Option<Instant> {
        if !validator.is_idle() {
            return None;
        }

        if self.count != validator.write_count() {
            *self = Self::new(validator);
        }
        Some(self.seen_at)
    }
}

fn prefer_direct(io: &mut Http1Io) {
    if *IS_DIRECT_ENABLED {
        io.start_index();
    }
}

/// Waits until an idle connection has input or an event to handle, or times out.
async fn wait_for_activity(
    side: &impl ProxySide,
    call: &CallState,
    io: &mut Http1Io,
    close_watcher: &mut CloseWatcher,
) -> Wakeup {
    let deadline = Instant::now() + side.limits().idle_timeout.saturating_sub(RELEASE_DELAY);
    loop {
        tokio::select! {
            biased;
            event = close_watcher.next() => if event != ConnectionEvent::PolicyChanged || !side.is_still_allowed() {
                close_watcher.defer(event);
                return Wakeup::Event;
            },
            () = poll_fn(|cx| io.poll_readable(cx)) => return Wakeup::Input,
            () = poll_fn(|cx| call.in_flight.timer.poll_until(deadline, cx)) => return Wakeup::IdleTimeout,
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
    // hyper reads the next request once it has passed on the last of the previous one.
    if call.is_uploading() {
        call.finish_upload().await;
    }

    if is_probe(side, request.method(), request.headers()) {
        pending.disarm();
        return Ok(announce_close(probe_response(), call));
    }

    // The handshake is a GET, so the calling supervisor sends it again on a new connection.
    if call.refuses_upgrade.get() && request.extensions().get::<OnUpgrade>().is_some() {
        return Err(NoResponseError);
    }

    super::wait_for_turn(side, request.method(), request.uri(), request.headers()).await;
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

    let prepared = match prepare_hyper(side, request) {
        Ok(prepared) => Ok(prepared),
        Err(PrepareError::Denied(denial)) => Err(denial),
        Err(PrepareError::Deferred(deferred)) => Box::pin(mcp::resume(side, *deferred, call)).await?,
    };

    let mut response = match prepared {
        Ok(prepared) => {
            let mut forwarding = pin!(forward(side, prepared, call));
            let response = poll_fn(|cx| {
                let polled = forwarding.as_mut().poll(cx);
                // HTTP/1.0 has no 1xx responses.
                if is_http11 {
                    call.in_flight.interims().send(cx, |interim| inserts.push_interim(&interim));
                }
                polled
            });

            let Message { head, body } = response.await?;
            Response::from_parts(head, body)
        }
        Err(denial) => {
            side.audit().throttle_denial(&side.spec().pod_uid).await;
            *denial
        }
    };

    if accepts_trailers {
        forward_trailers(&mut response, inserts);
    }

    Ok(announce_close(response, call))
}

/// Adds `Connection: close` if the response is its connection's last.
fn announce_close(mut response: Response<ResponseBody>, call: &CallState) -> Response<ResponseBody> {
    if call.should_close() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }

    response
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
