//! State that the tasks of captured flows share.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::dns::NameServer;
use super::names::is_synthetic;
use crate::lock;
use crate::relay::budget::ConnectionBudget;
use crate::relay::slots::SupervisorSlots;
use crate::relay::tun::Tun;

pub(super) struct Context {
    pub tun: Arc<Tun>,
    pub slots: Arc<SupervisorSlots>,
    pub budget: ConnectionBudget,
    pub dns: Mutex<NameServer>,
}

impl Context {
    /// Returns the host to request from the supervisor, or `None` for a synthetic address without a name.
    pub(super) fn host_of(&self, address: Ipv4Addr) -> Option<Arc<str>> {
        let names = &mut lock(&self.dns).names;
        if is_synthetic(address, names.range) {
            names.name_of(address, Instant::now())
        } else {
            Some(address.to_string().into())
        }
    }
}

/// Reads a datagram or DNS message that is prefixed with its length.
pub(super) async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Appends `message` to `buffer`, prefixed with its length. A longer message than 65,535 bytes is skipped.
pub(super) fn push_message(buffer: &mut Vec<u8>, message: &[u8]) {
    if let Ok(length) = u16::try_from(message.len()) {
        buffer.extend_from_slice(&length.to_be_bytes());
        buffer.extend_from_slice(message);
    }
}

pub(super) async fn write_and_flush(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}
