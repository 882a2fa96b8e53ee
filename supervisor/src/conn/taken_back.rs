//! Takes a connection back from hyper: what follows a CONNECT or a 101 is no HTTP.

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::net::stream::PrefixedStream;
use crate::protocol::framing::io::GatedIo;

/// The connection behind the last message that hyper has read, with what has come already; `None` if it broke off.
pub async fn into_raw_stream(upgrade: OnUpgrade) -> Option<PrefixedStream> {
    let parts = upgrade.await.ok()?.downcast::<TokioIo<GatedIo<PrefixedStream>>>().ok()?;
    let (stream, buffered) = parts.io.into_inner().into_parts();
    let (unread, stream) = stream.into_parts();
    // In the order in which the bytes came: read by hyper, held by the gate, left of the prefix.
    Some(PrefixedStream::new([parts.read_buf, buffered, unread].concat().into(), stream))
}
