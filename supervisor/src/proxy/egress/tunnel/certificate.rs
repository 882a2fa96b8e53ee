//! Keeps a TCP rule with a client certificate from taking the calls of other rules. It is the preferred rule for opaque
//! bytes, but can carry only plaintext.

use std::sync::Arc;
use std::time::Duration;

use nova_audit::Reason;
use nova_engine::input::{FilteredContent, Input};
use nova_model::host::Host;
use tokio::io::AsyncReadExt;

use crate::audit::Record;
use crate::cause::log_cause;
use crate::net::stream::PrefixedStream;
use crate::protocol::client_hello::HANDSHAKE;
use crate::proxy::egress::GuestConnection;

/// How long an app may take to start TLS. It delays the protocols in which the server speaks first.
const CLIENT_HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether opaque bytes in the tunnel `connect` would get a client certificate, while another rule or an audit
/// mode allows the app's own TLS.
pub(super) fn competes_with_passthrough(guest: &GuestConnection, connect: &Input) -> bool {
    let decider = &guest.egress.decider;
    let pod_uid = guest.spec.pod_uid.as_str();
    let opaque = connect.opaque();

    decider.would_use_credential(pod_uid, &opaque)
        && decider.would_allow(pod_uid, opaque.carrying(FilteredContent::AppTls))
}

/// Returns the input for a tunnel that starts with `first_bytes`. It mentions the app's TLS only where that matters.
pub(super) fn opaque_input(guest: &GuestConnection, host: &Host, port: u16, first_bytes: &[u8]) -> Input {
    let input = Input::egress_opaque(Arc::clone(&guest.workload), host, port);

    // The first byte alone could be a length in a plaintext protocol, which would then leave without TLS.
    let is_client_hello = matches!(first_bytes, [HANDSHAKE, 3, 0..=4, _, _, 1, 0, _, _, 3, ..]);
    if is_client_hello && guest.egress.decider.would_use_credential(guest.spec.pod_uid.as_str(), &input) {
        return input.carrying(FilteredContent::AppTls);
    }

    input
}

/// Buffers the app's first bytes, if it sends any in time. Returns `None` if its connection fails.
pub(super) async fn wait_for_client_hello(client: PrefixedStream, record: &mut Record) -> Option<PrefixedStream> {
    if !client.prefix().is_empty() {
        return Some(client);
    }

    let (_, mut stream) = client.into_parts();
    let mut first_bytes = Vec::with_capacity(4096);
    if let Ok(Err(error)) = tokio::time::timeout(CLIENT_HELLO_TIMEOUT, stream.read_buf(&mut first_bytes)).await {
        log_cause!(&error, "tunnel failed");
        record.set_close_reason(Reason::Reset);
        return None;
    }

    Some(PrefixedStream::new(first_bytes.into(), stream))
}
