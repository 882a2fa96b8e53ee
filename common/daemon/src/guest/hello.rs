//! Reads the hello of a connection that a guest opened.

use std::time::Duration;

use nova_proto::framed::Channel;
use nova_proto::hello::{HEADER_LEN, Hello, parse_header};
use nova_proto::ids::BootToken;
use tokio::io::AsyncReadExt;

use super::GuestStream;
use crate::unix::UnixStream;

/// A guest that has not said hello after this long holds a descriptor for nothing.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a guest connection is closed before it is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveHelloError {
    /// No whole, valid hello in time, or one that a guest may not send.
    #[error("no valid hello in time")]
    Invalid,
    /// The boot token is not that of the endpoint: an earlier boot, or somebody else.
    #[error("the boot token is not the endpoint's")]
    TokenMismatch,
}

/// Reads a hello and checks its boot token. Nothing in it is an identity.
///
/// # Errors
/// [`HelloFailure`]; the caller closes the connection without an answer.
pub async fn receive(mut stream: UnixStream, token: BootToken) -> Result<(Hello, GuestStream), ReceiveHelloError> {
    let reading = tokio::time::timeout(HELLO_TIMEOUT, read_hello(&mut stream));
    let hello = reading.await.ok().flatten().filter(|hello| hello.kind.is_from_guest()).ok_or(ReceiveHelloError::Invalid)?;
    if !token.matches(&hello.token) {
        return Err(ReceiveHelloError::TokenMismatch);
    }
    let framed = hello.framed;
    Ok((hello, Channel::new(stream, framed)))
}

async fn read_hello(stream: &mut UnixStream) -> Option<Hello> {
    let mut header = [0; HEADER_LEN];
    stream.read_exact(&mut header).await.ok()?;
    let header = parse_header(&header).ok()?;
    let mut target = vec![0; header.target_len];
    stream.read_exact(&mut target).await.ok()?;
    header.with_target(&target).ok()
}
