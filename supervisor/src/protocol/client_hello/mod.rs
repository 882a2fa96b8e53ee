//! Extracts the server name from a ClientHello: all at once for intercepted tunnels, incrementally for opaque ones.

mod tracker;

use rustls::AlertDescription;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::cause::log_cause;

pub use self::tracker::{ExpectedTls, SniError, SniTracker};

/// Content type of a handshake record. No HTTP request starts with this byte.
pub(crate) const HANDSHAKE: u8 = 0x16;
/// Longest accepted ClientHello, in bytes. Longer ones are padded to evade checks like this one.
const MAX_HELLO_LEN: usize = 16 * 1024;

/// The outcome of reading a ClientHello from a stream.
pub(crate) enum HelloOutcome {
    /// A valid ClientHello and its server name, if any, in lower case and without a trailing dot.
    Parsed(Option<String>),
    /// A ClientHello that a TLS 1.2 or 1.3 server would reject. Holds the alert to send.
    Rejected(Vec<u8>),
    /// The ClientHello was still incomplete after 16 KiB.
    TooLong,
    /// The client closed the connection.
    Closed,
}

/// Reads a ClientHello, appending to the bytes already in `first`. Applies no timeout.
pub(crate) async fn read_client_hello(stream: &mut (impl AsyncRead + Unpin), first: &mut Vec<u8>) -> HelloOutcome {
    let mut buffer = vec![0; 4096];
    loop {
        match parse(first) {
            Some(hello) => return hello,
            None if first.len() >= MAX_HELLO_LEN => return HelloOutcome::TooLong,
            None => {}
        }
        match stream.read(&mut buffer).await {
            Ok(read @ 1..) => first.extend_from_slice(&buffer[..read]),
            Ok(_) => return HelloOutcome::Closed,
            Err(error) => {
                log_cause!(&error, "failed to read ClientHello");
                return HelloOutcome::Closed;
            }
        }
    }
}

/// Encodes a fatal alert as a plaintext record.
pub(crate) fn fatal_alert(alert: AlertDescription) -> Vec<u8> {
    vec![0x15, 3, 3, 0, 2, 2, u8::from(alert)]
}

/// Returns `None` if the ClientHello is incomplete.
fn parse(mut records: &[u8]) -> Option<HelloOutcome> {
    let mut acceptor = Acceptor::default();
    while !records.is_empty() && matches!(acceptor.read_tls(&mut records), Ok(1..)) {
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let name = hello.server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
                return Some(HelloOutcome::Parsed(name));
            }
            Err((error, mut alert)) => {
                log_cause!(&error, "invalid ClientHello");
                let mut bytes = Vec::new();
                // Writing to memory cannot fail.
                let _ = alert.write_all(&mut bytes);
                return Some(HelloOutcome::Rejected(bytes));
            }
        }
    }

    None
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use super::*;

    pub(crate) fn client_hello(name: &str) -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();

        let name = name.to_owned().try_into().unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn tls_1_1_hello_gets_alert() {
        let body = [&[3, 2][..], &[7; 32], &[0], &[0, 4, 0xc0, 0x13, 0, 0x2f], &[1, 0]].concat();
        let record = [&[HANDSHAKE, 3, 1, 0, 47, 1, 0, 0, 43][..], &body].concat();
        let Some(HelloOutcome::Rejected(alert)) = parse(&record) else { panic!("the hello should be rejected") };
        assert!(matches!(alert[..], [0x15, 3, _, 0, 2, 2, _]));
    }
}
