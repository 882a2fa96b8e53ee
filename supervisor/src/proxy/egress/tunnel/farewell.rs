//! What an app is told when its tunnel may not go on.

use std::time::Duration;

use rustls::AlertDescription;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::audit::Entry;
use crate::conn::reply::refusal_bytes;
use crate::net::stream::Stream;
use crate::protocol::client_hello;
use crate::reason::Reason;

/// How long an app may take to read why its tunnel ends.
const FAREWELL: Duration = Duration::from_secs(1);

/// Ends a tunnel in which the app sent something that may not pass, and tells the app why.
pub(super) async fn farewell(mut caller: Stream, reason: Reason, record: &mut Entry) {
    let Some(text) = last_word(reason, record) else { return caller.abort().await };
    let telling = async {
        caller.write_all(&text).await?;
        caller.shutdown().await?;
        // What the app still sends would turn the end into a reset, which overtakes the text.
        let mut unread = [0; 4096];
        while caller.read(&mut unread).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };
    // It does not matter whether the app reads it.
    let _ = tokio::time::timeout(FAREWELL, telling).await;
}

/// The answer to TLS that may not pass. TLS to a workload is a mistake that the app's author can correct, so it is
/// text: TLS libraries fail on it, and logs, traces and some libraries show it. Else it is an alert, which all name.
fn last_word(reason: Reason, record: &mut Entry) -> Option<Vec<u8>> {
    match reason {
        Reason::AppTlsToWorkload => Some(refusal_bytes(record, reason, "TLS")),
        Reason::NeedsOpaqueGrant => Some(client_hello::fatal(AlertDescription::AccessDenied)),
        Reason::SniMismatch => Some(client_hello::fatal(AlertDescription::UnrecognisedName)),
        _ => None,
    }
}
