//! Recovers the raw stream from hyper after a CONNECT or a 101 response.

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::cause::log_cause;
use crate::net::stream::PrefixedStream;
use crate::protocol::framing::io::GatedIo;

/// Returns the upgraded stream, prefixed with any bytes already read from it, or `None` if the upgrade failed.
pub async fn into_raw_stream(upgrade: OnUpgrade) -> Option<PrefixedStream> {
    let upgraded = upgrade.await.inspect_err(|error| log_cause!(error, "protocol upgrade failed")).ok()?;
    let parts = upgraded.downcast::<TokioIo<GatedIo<PrefixedStream>>>().ok()?;
    let (stream, buffered) = parts.io.into_inner().into_parts();
    let (unread, stream) = stream.into_parts();
    // Concatenate in wire order: hyper's read buffer, the gate's buffer, then the unread part of the old prefix.
    Some(PrefixedStream::new([parts.read_buf, buffered, unread].concat().into(), stream))
}
