//! Reads and authenticates the hello of a guest-initiated connection.

use std::io;
use std::time::Duration;

use nova_proto::framed::Channel;
use nova_proto::hello::{HEADER_LEN, Hello, parse_header};
use nova_proto::ids::BootToken;
use tokio::io::AsyncReadExt;

use super::GuestStream;
use crate::unix::UnixStream;

/// Limits how long a guest can hold a descriptor without sending a hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason a guest connection was closed before being served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveHelloError {
    /// The hello was malformed, late, or of a kind that guests may not send.
    #[error("hello is invalid or timed out")]
    Invalid,
    /// The boot token belongs to an earlier boot or another guest.
    #[error("boot token does not match the endpoint")]
    TokenMismatch,
}

/// Reads a hello and verifies its boot token. The hello does not identify the guest.
///
/// On error, the caller should close the connection without responding.
pub async fn receive(mut stream: UnixStream, token: BootToken) -> Result<(Hello, GuestStream), ReceiveHelloError> {
    let reading = tokio::time::timeout(HELLO_TIMEOUT, read_hello(&mut stream));
    let hello = reading.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let hello = hello.inspect_err(|error| tracing::debug!(error = error.to_string(), "failed to read hello"));
    let hello = hello.ok().filter(|hello| hello.kind.is_from_guest()).ok_or(ReceiveHelloError::Invalid)?;
    if !token.matches(&hello.token) {
        return Err(ReceiveHelloError::TokenMismatch);
    }
    let framed = hello.framed;
    Ok((hello, Channel::new(stream, framed)))
}

async fn read_hello(stream: &mut UnixStream) -> io::Result<Hello> {
    let mut header = [0; HEADER_LEN];
    stream.read_exact(&mut header).await?;
    let header = parse_header(&header).map_err(io::Error::other)?;
    let mut target = vec![0; header.target_len];
    stream.read_exact(&mut target).await?;
    header.with_target(&target).map_err(io::Error::other)
}
