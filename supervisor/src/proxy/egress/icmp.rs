//! ICMP echo for guests. The relay reports the target, and the supervisor sends the ping itself with its own payload.
//!
//! ```text
//! request -> decide(opaque, icmp) -> reservation and rule's rate limit -> dial::ping -> reply
//! ```
//!
//! Each ping has one audit record. The app gets no reply to a ping that is denied or times out.

use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nova_audit::Reason;
use nova_engine::input::Input;
use nova_proto::icmp::{Echo, MESSAGE_LEN, Message};
use tokio::io::AsyncReadExt;
use tracing::Instrument;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::{Permit, until_revoked};
use crate::cause::log_cause;
use crate::conn::CloseWatcher;
use crate::dial::PendingPing;
use crate::endpoint::{EndpointStage, MAX_OUTSTANDING_PINGS, PingPermit};
use crate::net::stream::{Stream, write_and_flush};

/// The only supported ICMP message type.
const ECHO: &str = "echo";
/// Closes a connection without pings for this long. The relay reconnects for the next one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for writing a nine-byte reply to the guest.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves pings on one connection until it closes.
pub(super) async fn serve(guest: Rc<GuestConnection>, mut stream: Stream) {
    let mut stage = guest.endpoint.watch_stage();
    let mut requests = RequestReader::default();
    let mut in_flight = FuturesUnordered::new();
    let close_reason = loop {
        tokio::select! {
            biased;
            _ = stage.wait_for(|stage| *stage >= EndpointStage::Draining) => break Reason::Draining,
            Some(reply) = in_flight.next(), if !in_flight.is_empty() => {
                if let Some(echo) = reply && let Err(error) = send_reply(&mut stream, echo).await {
                    log_cause!(&error, "failed to send echo reply");
                    break Reason::Reset;
                }
            }
            // Backpressure: further requests stay in the socket buffer until a ping completes.
            request = requests.next(&mut stream), if in_flight.len() < MAX_OUTSTANDING_PINGS => match request {
                Ok(Some(echo)) => in_flight.push(ping(&guest, echo)),
                Ok(None) => break Reason::Done,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => break Reason::Malformed,
                Err(error) => {
                    log_cause!(&error, "failed to read echo request");
                    break Reason::Reset;
                }
            },
            () = tokio::time::sleep(IDLE_TIMEOUT) => break Reason::IdleTimeout,
        }
    };

    drop(in_flight);
    guest.set_close_reason(close_reason);
}

/// Sends one ping and returns `echo` if a reply arrives.
async fn ping(guest: &GuestConnection, echo: Echo) -> Option<Echo> {
    guest.wait_for_audit_budget().await;
    let record = guest.open_record();
    let span = record.span();
    if decide_and_ping(guest, echo, record).instrument(span).await.is_ok() {
        return Some(echo);
    }

    guest.throttle_denial().await;
    None
}

async fn decide_and_ping(guest: &GuestConnection, echo: Echo, mut record: Record) -> Result<(), Reason> {
    // Default close reason, in case the endpoint closes before the reply arrives.
    record.set_close_reason(Reason::Aborted);
    let sent = authorize_and_send(guest, IpAddr::V4(echo.destination), &mut record).await;
    let (permit, _reservation, pending) = sent.inspect_err(|reason| record.set_close_reason(*reason))?;
    let mut record = record.into_sent();

    let egress = &guest.egress;
    let mut close_watcher = CloseWatcher::new(&guest.endpoint, &egress.policy);
    let result = tokio::select! {
        biased;
        revoked = until_revoked(&mut close_watcher, &egress.decider, &permit, &guest.endpoint) => Err(revoked),
        reply = pending.wait_for_reply() => reply.inspect_err(|reason| record.fail(*reason)),
    };

    record.set_close_reason(result.err().unwrap_or(Reason::Done));
    result
}

async fn authorize_and_send(
    guest: &GuestConnection,
    address: IpAddr,
    record: &mut Record,
) -> Result<(Permit, PingPermit, PendingPing), Reason> {
    record.set_dest(&address.to_string(), 0);
    let egress = &guest.egress;
    let input = Input::egress_icmp(guest.spec.workload.key().to_string(), address, ECHO);
    let permit = egress.decider.decide(input, record)?;
    guest.mark_active();

    let rate = permit.ping().map(|ping| ping.rate_per_s).unwrap_or_default();
    let Some(reservation) = guest.endpoint.try_acquire_ping(permit.rule(), rate) else {
        record.deny(Reason::LimitRate);
        return Err(Reason::LimitRate);
    };

    let pending = egress.dialer.ping(&permit, &guest.endpoint).await.map_err(|failure| {
        record.set_dial_failure(None, failure.detail);
        record.fail(failure.reason);
        failure.reason
    })?;
    Ok((permit, reservation, pending))
}

async fn send_reply(stream: &mut Stream, echo: Echo) -> io::Result<()> {
    let reply = Message::Reply(echo).encode();
    let sending = write_and_flush(stream, &reply);
    tokio::time::timeout(SEND_TIMEOUT, sending).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Buffers a partially read echo request.
#[derive(Default)]
struct RequestReader {
    bytes: [u8; MESSAGE_LEN],
    read: usize,
}

impl RequestReader {
    /// Reads the next request, or returns `None` at end of stream. Cancel safe.
    async fn next(&mut self, stream: &mut Stream) -> io::Result<Option<Echo>> {
        while self.read < MESSAGE_LEN {
            match stream.read(&mut self.bytes[self.read..]).await? {
                0 if self.read == 0 => return Ok(None),
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.read += read,
            }
        }

        self.read = 0;
        match Message::parse(self.bytes) {
            Ok(Message::Request(echo)) => Ok(Some(echo)),
            Ok(Message::Reply(_)) | Err(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
