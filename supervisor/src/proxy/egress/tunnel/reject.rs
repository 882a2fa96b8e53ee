//! Sends a final error to the app when its tunnel is rejected.

use std::time::Duration;

use nova_audit::Reason;
use rustls::AlertDescription;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::audit::Entry;
use crate::conn::reply::raw_error_response;
use crate::net::stream::Stream;
use crate::protocol::client_hello;

/// Timeout for delivering the error to the app.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the app an error for `reason`, if there is one, and closes the tunnel.
pub(super) async fn close_with_error(mut client: Stream, reason: Reason, record: &mut Entry) {
    let Some(payload) = error_payload(reason, record) else { return client.abort().await };
    let sending = async {
        client.write_all(&payload).await?;
        client.shutdown().await?;
        // Drain the app's data. Closing with unread data sends a reset, which could overtake the error.
        let mut discard = [0; 4096];
        while client.read(&mut discard).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };

    // Delivery is best effort.
    let _ = tokio::time::timeout(REJECT_TIMEOUT, sending).await;
}

/// Returns the bytes to send in response to the rejected start of a tunnel.
///
/// TLS to a workload, and plaintext where TLS is required, are errors that the app's author can fix, so they get an
/// explanation in an HTTP response. Other protocols fail on it, and it shows up in logs, traces and some libraries'
/// errors. The remaining cases get an alert, which every TLS library reports by name.
fn error_payload(reason: Reason, record: &mut Entry) -> Option<Vec<u8>> {
    match reason {
        Reason::AppTlsToWorkload => Some(raw_error_response(record, reason, "TLS")),
        Reason::TlsRequired => Some(raw_error_response(record, reason, "plaintext")),
        Reason::NeedsOpaqueGrant => Some(client_hello::fatal_alert(AlertDescription::AccessDenied)),
        Reason::SniMismatch => Some(client_hello::fatal_alert(AlertDescription::UnrecognisedName)),
        _ => None,
    }
}
