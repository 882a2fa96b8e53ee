//! What an app is told when its tunnel may not go on.

use std::time::Duration;

use rustls::AlertDescription;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::audit::Entry;
use crate::conn::reply::raw_error_response;
use crate::net::stream::Stream;
use crate::protocol::client_hello;
use crate::reason::Reason;

/// How long an app may take to read why its tunnel ends.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends a tunnel in which the app sent something that may not pass, and tells the app why.
pub(super) async fn close_with_error(mut client: Stream, reason: Reason, record: &mut Entry) {
    let Some(payload) = error_payload(reason, record) else { return client.abort().await };
    let sending = async {
        client.write_all(&payload).await?;
        client.shutdown().await?;
        // What the app still sends would turn the end into a reset, which overtakes the text.
        let mut discard = [0; 4096];
        while client.read(&mut discard).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };
    // It does not matter whether the app reads it.
    let _ = tokio::time::timeout(REJECT_TIMEOUT, sending).await;
}

/// The answer to TLS that may not pass. TLS to a workload is a mistake that the app's author can correct, so it is
/// text: TLS libraries fail on it, and logs, traces and some libraries show it. Else it is an alert, which all name.
fn error_payload(reason: Reason, record: &mut Entry) -> Option<Vec<u8>> {
    match reason {
        Reason::AppTlsToWorkload => Some(raw_error_response(record, reason, "TLS")),
        Reason::NeedsOpaqueGrant => Some(client_hello::fatal_alert(AlertDescription::AccessDenied)),
        Reason::SniMismatch => Some(client_hello::fatal_alert(AlertDescription::UnrecognisedName)),
        _ => None,
    }
}
