//! Tickets, which tie a container of a pod to the syscall profile of its image.
//!
//! All containers of a pod can reach the forwarder's abstract socket. Any of them can also bind it while no forwarder
//! runs, under any UID. The node agent therefore gives each confined container two secrets that the forwarder can
//! derive from the boot token. `nova-shim exec` presents one, and the forwarder then responds with the other.

use std::fmt;
use std::str::FromStr;

use sha2::{Digest, Sha256};

use crate::ids::{BootToken, ImageDigest};

/// The environment variable with a container's ticket. `nova-shim exec` does not pass it on to the app.
pub const TICKET_VARIABLE: &str = "NOVA_SHIM_TICKET";

/// The permission to start programs under the profile of one image, during one boot of a guest.
///
/// Its text form is the image digest, a slash, and both secrets in hex. `Debug` redacts the secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The container's image.
    pub image: ImageDigest,
    /// Proves to the forwarder that the client runs in a container of this image.
    pub client: BootToken,
    /// Proves to the client that its peer is the forwarder.
    pub forwarder: BootToken,
}

/// The error returned when parsing a malformed ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{TICKET_VARIABLE} is malformed; only the node agent may set it")]
pub struct MalformedTicketError;

impl Ticket {
    /// Derives the ticket for `image` in the guest that has `boot_token`.
    pub fn derive(boot_token: BootToken, image: ImageDigest) -> Self {
        // All inputs have fixed lengths and the digest is truncated, so length extension does not apply.
        let secret = |role: u8| {
            let digest = Sha256::new().chain_update([role]).chain_update(boot_token.0).chain_update(image.as_str());
            let digest = digest.finalize();
            BootToken(std::array::from_fn(|index| digest[index]))
        };
        Self { client: secret(b'c'), forwarder: secret(b'f'), image }
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [client, forwarder] = [self.client, self.forwarder].map(|secret| u128::from_be_bytes(secret.0));
        write!(f, "{}/{client:032x}{forwarder:032x}", self.image)
    }
}

impl FromStr for Ticket {
    type Err = MalformedTicketError;

    fn from_str(text: &str) -> Result<Self, MalformedTicketError> {
        let secret = |hex| u128::from_str_radix(hex, 16).ok().map(|secret| BootToken(secret.to_be_bytes()));
        let parse = || {
            let (image, secrets) = text.split_once('/')?;
            let (client, forwarder) = secrets.split_at_checked(32)?;
            Some(Self { image: ImageDigest::new(image).ok()?, client: secret(client)?, forwarder: secret(forwarder)? })
        };
        parse().ok_or(MalformedTicketError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(token: u8, digit: &str) -> Ticket {
        Ticket::derive(BootToken([token; 16]), ImageDigest::new(format!("sha256:{}", digit.repeat(64))).unwrap())
    }

    #[test]
    fn ticket_secrets_depend_on_role_boot_and_image() {
        let tickets = [ticket(1, "a"), ticket(1, "b"), ticket(2, "a")];
        let secrets = tickets.iter().flat_map(|ticket| [ticket.client.0, ticket.forwarder.0]);
        assert_eq!(std::collections::BTreeSet::from_iter(secrets).len(), 6);
    }

    #[test]
    fn ticket_round_trips_as_text() {
        let text = ticket(1, "a").to_string();
        assert_eq!(text.parse(), Ok(ticket(1, "a")));
        for malformed in ["", &text[1..], &text[..text.len() - 32], &text.replace('/', ":")] {
            assert_eq!(malformed.parse::<Ticket>(), Err(MalformedTicketError), "{malformed}");
        }
    }
}
