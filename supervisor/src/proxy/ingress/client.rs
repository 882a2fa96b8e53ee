//! The client's end of an inbound connection, and the callee's half of [`crate::protocol::preamble`].

use std::pin::Pin;
use std::time::Duration;

use nova_audit::Reason;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::net::stream::{Stream, write_and_flush};
use crate::protocol::preamble::{Hello, Refusal, Reply};

/// Maximum time for which the reply is withheld while the connection to the app is queued. The queues have longer
/// timeouts than the caller's dial.
const MAX_REPLY_DELAY: Duration = Duration::from_secs(2);
/// Timeout for writing the reply, which normally fits in the empty send buffer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client that has been neither accepted nor refused yet.
pub(super) struct PendingClient {
    pub(super) stream: Stream,
    /// Present if the client is a supervisor that waits for a reply.
    pub(super) hello: Option<Hello>,
}

impl PendingClient {
    /// Accepts the connection on a TCP port or an HTTP port.
    pub(super) async fn accept(mut self, reply: Reply) -> Stream {
        self.reply(reply).await;
        self.stream
    }

    /// Awaits `opening`, which connects to the app on a TCP port. If that is slow, accepts the connection meanwhile.
    pub(super) async fn accept_if_slow<T>(&mut self, mut opening: Pin<&mut impl Future<Output = T>>) -> T {
        if self.hello.is_some()
            && let Ok(opened) = timeout(MAX_REPLY_DELAY, opening.as_mut()).await
        {
            return opened;
        }
        self.reply(Reply::Opaque).await;
        opening.await
    }

    /// Closes the connection. A supervisor receives the public reason, and any other client a reset.
    pub(super) async fn refuse(mut self, reason: Reason) {
        if self.hello.is_none() {
            return self.stream.abort().await;
        }
        self.reply(Reply::Refused(Refusal::from_reason(reason).unwrap_or(Refusal::Unavailable))).await;
        // A reset could overtake the reply.
        let _ = timeout(WRITE_TIMEOUT, self.stream.shutdown()).await;
    }

    async fn reply(&mut self, reply: Reply) {
        if self.hello.take().is_some() {
            // The next I/O call reports a failed connection.
            let _ = timeout(WRITE_TIMEOUT, write_and_flush(&mut self.stream, &[reply.encode()])).await;
        }
    }
}
