//! HTTP/1.1: one request after the other, behind the gate.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::farewell::{Farewell, until_silent};
use super::unserved::Arrived;
use super::{Call, End, NoAnswer, Side, forward, still_allows, upgrade};
use crate::conn::body::{Inbound, ReplyBody};
use crate::conn::reply::refusal_of_gate;
use crate::conn::{Cut, Event};
use crate::net::stream::Prefixed;
use crate::protocol::framing::Inserts;
use crate::protocol::framing::io::GatedIo;
use crate::protocol::headers::wants_trailers;
use crate::reason::Reason;

/// Serves a connection that speaks HTTP/1 and nothing else.
pub async fn serve(side: &impl Side, stream: Prefixed, mut cut: Cut) -> End {
    let io = GatedIo::server(stream, side.bounds().gate).marking(Prefixed::reset_if_dropped).answering(refusal_of_gate);
    let call = Call::new(side, Some(io.handle()));
    let inserts = io.inserts();
    let close = {
        // hyper may drop a request before its answer is asked for, when it finds the end of the connection behind it.
        let service = service_fn(|request: Request<Incoming>| {
            let arrived = Arrived::new(side, &call, request.method());
            answer(side, &call, request, arrived, &inserts)
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(side.bounds().idle)
            .max_buf_size(side.bounds().gate.buffer_bytes())
            // Some clients treat the case of a name as data, such as the keys of S3 metadata.
            .preserve_header_case(true)
            .keep_alive(!side.is_late())
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        let mut serving = std::pin::pin!(serving);
        let mut done = Reason::Done;
        let mut farewell = None;
        let is_busy = cut.activity();
        let (close, cut_by) = loop {
            tokio::select! {
                biased;
                event = cut.next() => match event {
                    Event::Draining if side.is_late() => {}
                    // From here on an answer is the last one, and says so.
                    Event::Draining => {
                        call.leave();
                        farewell = Some(Farewell::begin(side.endpoint()));
                    }
                    Event::PeerEnding(reason) => {
                        done = reason;
                        serving.as_mut().graceful_shutdown();
                    }
                    Event::Aged => {
                        done = Reason::MaxLifetime;
                        serving.as_mut().graceful_shutdown();
                    }
                    Event::PeerEnded(reason) => break (reason, reason),
                    Event::Closed => break (Reason::Draining, Reason::Draining),
                    Event::PolicyChanged if side.may_go_on() && still_allows(side, &call) => {}
                    Event::PolicyChanged => break (Reason::PolicyRevoked, Reason::PolicyRevoked),
                },
                // An exchange that is open after a good end was left by the caller, so `done` is not what cut it.
                served = poll_fn(|cx| {
                    let served = serving.as_mut().poll(cx);
                    is_busy(call.in_flight.is_active());
                    served
                }) => {
                    break if served.is_ok() { (done, Reason::Done) } else { (Reason::Reset, Reason::Reset) };
                }
                // After `serving`, which takes a request that has just come.
                () = until_silent(&mut farewell, &call.in_flight) => {
                    farewell = None;
                    serving.as_mut().graceful_shutdown();
                }
            }
        };
        // Before the bodies are dropped: their records say why they were cut.
        call.in_flight.cut(cut_by);
        close
    };
    let close = match call.switched.take() {
        None => {
            call.end_gently().await;
            close
        }
        // A connection that must not take new requests starts no WebSocket either.
        Some(switched) if close == Reason::Done => upgrade::carry(side, switched, &mut cut).await,
        Some(switched) => {
            switched.give_up(close).await;
            close
        }
    };
    End { close, refused: call.unrecorded_refusal() }
}

/// An error ends the connection without an answer.
async fn answer<S: Side>(
    side: &S,
    call: &Call,
    request: Request<Incoming>,
    arrived: Arrived<'_, S>,
    inserts: &Inserts,
) -> Result<Response<ReplyBody>, NoAnswer> {
    let is_connect = request.method() == Method::CONNECT;
    let mut response = answer_one(side, call, request, arrived, inserts).await?;
    let status = response.status();
    let leaves_http = status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success());
    if call.is_at_its_last(status) && !leaves_http {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

async fn answer_one<S: Side>(
    side: &S,
    call: &Call,
    request: Request<Incoming>,
    arrived: Arrived<'_, S>,
    inserts: &Inserts,
) -> Result<Response<ReplyBody>, NoAnswer> {
    side.audit().turn(side.spec(), side.caller()).await;
    arrived.begin();
    let request = match side.answer_locally(request, call).await {
        Ok(answer) => return Ok(answer),
        Err(request) => request,
    };
    let is_11 = request.version() == Version::HTTP_11;
    let reads_trailers = is_11 && wants_trailers(request.headers());
    let mut request = request.map(Inbound::from);
    let handed_out = request.extensions_mut().remove::<OnUpgrade>();
    let prepared = side.prepare(request, call);
    let prepared = match (prepared, handed_out) {
        (Ok(ready), Some(caller)) if ready.upgrades() => return upgrade::answer(side, ready, call, caller).await,
        (prepared, Some(unwanted)) => {
            call.keep_unwanted(unwanted);
            prepared
        }
        (prepared, None) => prepared,
    };
    match prepared {
        Ok(ready) => {
            let meter = Rc::clone(&ready.forward.meter);
            let mut forwarding = pin!(forward(side, ready, call));
            let answering = poll_fn(|cx| {
                let answered = forwarding.as_mut().poll(cx);
                // A caller that speaks HTTP/1.0 knows no interim answers.
                let tell = |interim| {
                    if is_11 {
                        inserts.interim(&interim)
                    }
                };
                call.in_flight.interims().tell(cx, tell);
                answered
            });
            let mut response = answering.await?;
            if reads_trailers {
                response = with_trailers(response, inserts);
            }
            // Behind a body that the other side does not take to its end hyper reads no further request.
            let is_refusal = !response.status().is_success() && matches!(response.body(), ReplyBody::Forwarded(_));
            let is_early = is_refusal && !meter.is_done();
            // Others wait for the place that this connection would keep until its caller has another request.
            if is_early || side.endpoint().is_crowded(side.flow()) {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response)
        }
        Err(refusal) => {
            side.audit().throttle(&side.spec().pod_uid).await;
            Ok(*refusal)
        }
    }
}

/// Adds trailers for a caller that reads them. An answer of HTTP/2 may have both trailers and a length: if it promises
/// trailers, the caller gets these instead of the length.
fn with_trailers(mut response: Response<ReplyBody>, inserts: &Inserts) -> Response<ReplyBody> {
    response.body_mut().with_trailers_to(inserts.clone());
    let has_both = [header::CONTENT_LENGTH, header::TRAILER].iter().all(|name| response.headers().contains_key(name));
    if has_both && response.body_mut().forget_length() {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response
}
