//! Reads and authenticates the hello of a guest-initiated connection.

use std::time::Duration;

use nova_proto::framed::Channel;
use nova_proto::hello::Hello;
use nova_proto::ids::BootToken;

use super::GuestStream;
use crate::net::unix::UnixStream;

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
    let reading = tokio::time::timeout(HELLO_TIMEOUT, Hello::read(&mut stream));
    let hello = reading.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let hello = hello.inspect_err(|error| tracing::debug!(error = error.to_string(), "failed to read hello"));
    let hello = hello.ok().filter(|hello| hello.kind.is_from_guest()).ok_or(ReceiveHelloError::Invalid)?;

    if !token.matches(&hello.token) {
        return Err(ReceiveHelloError::TokenMismatch);
    }

    let framing = hello.framing;
    Ok((hello, Channel::new(stream, framing)))
}
