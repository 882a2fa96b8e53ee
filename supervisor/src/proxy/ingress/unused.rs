//! Recognizes clients that close without sending a byte, as a load balancer's TCP check does. They are audited as
//! `unused`, so that they do not bury real denials.

use std::time::Duration;

use nova_audit::Reason;
use nova_model::Protocol;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::conn::Identified;
use crate::net::stream::Stream;

/// Time for the FIN of a TCP check to follow its handshake. It delays the reset of a denied client that stays silent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Waits for the client's first byte, without reading it. Returns the close reason if the connection ends first.
pub(super) async fn wait_for_data(tcp: &TcpStream) -> Result<(), Reason> {
    match tcp.peek(&mut [0]).await {
        Ok(0) => Err(Reason::Done),
        Ok(_) => Ok(()),
        Err(_) => Err(Reason::Reset),
    }
}

/// Corrects the record of a denied plaintext client that closes at once. Its address was denied before it could do so.
pub(super) async fn review_denial(conn: &mut Identified, protocol: Protocol, stream: &Stream) {
    let Stream::Tcp(tcp) = stream else { return };
    // The server of an opaque port may speak first, so even a silent client has been denied something.
    if protocol == Protocol::Tcp {
        return;
    }

    let mut eviction = conn.endpoint.register_evictable(conn.caller.addr.map(|addr| addr.ip()));
    let result = tokio::select! {
        biased;
        result = timeout(CLOSE_TIMEOUT, wait_for_data(tcp)) => result,
        () = eviction.evicted() => return,
    };

    if let Ok(Err(close)) = result {
        conn.record.mark_unused(close);
    }
}
