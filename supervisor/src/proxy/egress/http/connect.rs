//! CONNECT: the answer, then the tunnel.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use nova_model::host::Authority;

use super::carry;
use super::prepare::note_host;
use crate::conn::body::ReplyBody;
use crate::conn::reply::{Form, refusal};
use crate::conn::{taken_back, until_overdue};
use crate::limits::memory;
use crate::proxy::egress::{Guest, tunnel};
use crate::proxy::serve::Call;
use crate::reason::Reason;

/// Decides a CONNECT by its target alone (its Host is ignored), dials, answers, and leaves the tunnel to a task of its own.
pub(super) async fn handle(guest: &Rc<Guest>, request: Request<Incoming>, call: &Call) -> Response<ReplyBody> {
    let mut record = guest.record();
    record.request("CONNECT", "");
    let target = request.uri().authority().map(|authority| authority.as_str().to_owned()).unwrap_or_default();
    let opened = match parse(&target) {
        Some((authority, port)) => {
            let opened = tunnel::open(guest, authority.host(), port, &mut record).await;
            opened.inspect(|_| note_host(request.headers(), &authority, port, &mut record))
        }
        None => {
            record.deny(Reason::BadDestination);
            Err(Reason::BadDestination)
        }
    };
    let opened = match opened {
        Ok(opened) => opened,
        Err(reason) => {
            guest.throttle().await;
            call.keep_unwanted(hyper::upgrade::on(request));
            return close(refusal(&mut record, reason, Some(&format!("CONNECT {target}")), Form::Problem));
        }
    };
    record.status(200);
    let guest = Rc::clone(guest);
    let upgrade = hyper::upgrade::on(request);
    tokio::task::spawn_local(memory::charged_together(async move {
        let endpoint = Arc::clone(&guest.endpoint);
        let carrying = async {
            match taken_back(upgrade).await {
                Some(caller) => carry(guest, opened, caller, record).await,
                // The app went away before the tunnel started.
                None => record.close(Reason::Aborted),
            }
        };
        // Whatever the tunnel waits for, it ends with the endpoint.
        tokio::select! {
            biased;
            () = carrying => {}
            () = until_overdue(&endpoint) => {}
        }
    }));
    established()
}

/// A port is always required: guessing one would decide on something the app did not say.
fn parse(target: &str) -> Option<(Authority, u16)> {
    let authority = Authority::parse(target).ok()?;
    let port = authority.port()?;
    Some((authority, port))
}

fn established() -> Response<ReplyBody> {
    let mut response = Response::new(ReplyBody::Text(Full::new(Bytes::new())));
    *response.status_mut() = StatusCode::OK;
    response
}

/// What an app sends after a CONNECT that was refused belongs to the tunnel it wanted, never to a next request.
fn close(mut response: Response<ReplyBody>) -> Response<ReplyBody> {
    response.headers_mut().insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
    response
}
