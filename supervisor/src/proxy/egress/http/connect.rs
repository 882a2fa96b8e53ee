//! HTTP CONNECT handling.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Request, Response, header};
use http_body_util::Full;
use nova_audit::Reason;
use nova_model::host::Authority;
use tracing::Instrument;

use super::prepare::record_host_mismatch;
use super::run_tunnel;
use crate::conn::body::{InboundBody, ResponseBody};
use crate::conn::reply::{ErrorFormat, error_response};
use crate::conn::{into_raw_stream, until_close_deadline};
use crate::limits::memory;
use crate::proxy::egress::{GuestConnection, tunnel};
use crate::proxy::serve::CallState;

/// Authorizes a CONNECT request by its target (`Host` is ignored), dials, responds, and spawns a task for the tunnel.
pub(super) async fn handle(
    guest: &Rc<GuestConnection>,
    request: &mut Request<InboundBody>,
    call: &CallState,
) -> Response<ResponseBody> {
    let mut record = guest.open_record();
    record.set_trace_id(request.headers());
    record.set_request("CONNECT", "");

    let target = request.uri().authority().map(|authority| authority.as_str().to_owned()).unwrap_or_default();
    let opened = match parse_target(&target) {
        Some((authority, port)) => {
            let opened = tunnel::open(guest, authority.host(), port, &mut record).await;
            opened.inspect(|_| record_host_mismatch(request.headers(), &authority, port, &mut record))
        }
        None => {
            record.deny(Reason::BadDestination);
            Err(Reason::BadDestination)
        }
    };

    let opened = match opened {
        Ok(opened) => opened,
        Err(reason) => {
            guest.throttle_denial().await;
            call.set_client_upgrade(hyper::upgrade::on(request));
            let summary = format!("CONNECT {target}");
            let mut response = error_response(&mut record, reason, Some(&summary), ErrorFormat::Problem);
            // Bytes that follow a denied CONNECT were meant for the tunnel and must not be parsed as another request.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            return response;
        }
    };

    record.set_status(200);
    let guest = Rc::clone(guest);
    let upgrade = hyper::upgrade::on(request);
    let task = async move {
        let endpoint = Arc::clone(&guest.endpoint);
        let tunneling = async {
            match into_raw_stream(upgrade).instrument(record.span()).await {
                Some(client) => run_tunnel(guest, opened, client, record).await,
                // The app disconnected before the tunnel started.
                None => record.set_close_reason(Reason::Aborted),
            }
        };

        // Abort the tunnel when the endpoint closes, whichever step it is in.
        tokio::select! {
            biased;
            () = tunneling => {}
            () = until_close_deadline(&endpoint, None) => {}
        }
    };

    tokio::task::spawn_local(memory::with_current_account(task.in_current_span()));
    Response::new(ResponseBody::Text(Full::default()))
}

/// Parses a CONNECT target. The port is required, since a default would authorize a destination that the app never
/// named.
fn parse_target(target: &str) -> Option<(Authority, u16)> {
    let authority = Authority::parse(target).ok()?;
    let port = authority.port()?;
    Some((authority, port))
}
