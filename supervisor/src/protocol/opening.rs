//! Classifies the first bytes of a client, on a port that serves both supervisors and other clients.

use rustls::server::Acceptor;

use super::client_hello::HANDSHAKE;
use crate::tls::ALPN_NOVA;

/// Number of bytes that decide. A supervisor's ClientHello has less than half as many.
pub const MAX_OPENING_LEN: usize = 4096;

/// The kind of a client's first message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opening {
    /// A ClientHello that offers `nova/1`.
    Supervisor,
    /// Any other TLS handshake record.
    Tls,
    Other,
}

impl Opening {
    /// Returns `None` if more bytes are needed.
    pub fn classify(bytes: &[u8]) -> Option<Self> {
        if *bytes.first()? != HANDSHAKE {
            return Some(Self::Other);
        }

        let mut acceptor = Acceptor::default();
        let mut unread = bytes;
        while !unread.is_empty() && acceptor.read_tls(&mut unread).is_ok() {}

        match acceptor.accept() {
            Ok(Some(accepted)) if accepted.client_hello().alpn().into_iter().flatten().any(|id| id == ALPN_NOVA) => {
                Some(Self::Supervisor)
            }
            Ok(None) if bytes.len() < MAX_OPENING_LEN => None,
            Ok(_) | Err(_) => Some(Self::Tls),
        }
    }
}
