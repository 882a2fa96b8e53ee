//! The TUN device that the guest kernel routes the app's packets to.
//!
//! Every packet is preceded by a `virtio_net_hdr`, which enables checksum offload. The packets never leave the guest's
//! memory, so neither the kernel nor the relay computes or verifies the checksum of a TCP payload.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Size of `struct virtio_net_hdr`.
const HEADER_LEN: usize = 10;
/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`
const NEEDS_CHECKSUM: u8 = 1;
/// Start of the TCP header in a packet.
const TCP_HEADER_START: u16 = 20;
/// Offset of the checksum in the TCP header.
const TCP_CHECKSUM_OFFSET: u16 = 16;
/// Bytes of a packet that the kernel should store contiguously. The rest goes into pages, which are easier to allocate.
const MAX_LINEAR_LEN: u16 = 128;

#[derive(Debug)]
pub(super) struct Tun(AsyncFd<OwnedFd>);

impl Tun {
    /// Adopts a device created by `nova-init`.
    pub(super) fn new(fd: OwnedFd) -> io::Result<Self> {
        crate::sys::register(fd).map(Self)
    }

    /// Reads one packet and returns its length. Cancel safe.
    pub(super) async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.async_io(Interest::READABLE, |_| self.try_read(buffer)).await
    }

    /// Like [`Self::read`], but fails with `WouldBlock` if the kernel has no packet queued.
    pub(super) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut header = [0; HEADER_LEN];
        let length = rustix::io::readv(&self.0, &mut [IoSliceMut::new(&mut header), IoSliceMut::new(buffer)])?;
        Ok(length.saturating_sub(HEADER_LEN).min(buffer.len()))
    }

    /// Delivers a packet with complete checksums to the guest kernel.
    pub(super) fn write(&self, packet: &[u8]) {
        self.write_with(0, 0, 0, packet);
    }

    /// Delivers a TCP segment whose checksum covers only the pseudo-header.
    pub(super) fn write_offloaded(&self, packet: &[u8]) {
        self.write_with(NEEDS_CHECKSUM, TCP_HEADER_START, TCP_CHECKSUM_OFFSET, packet);
    }

    fn write_with(&self, flags: u8, start: u16, offset: u16, packet: &[u8]) {
        let linear_len = u16::try_from(packet.len()).unwrap_or(u16::MAX).min(MAX_LINEAR_LEN);
        // The fields are flags, gso_type, hdr_len, gso_size, csum_start and csum_offset.
        let header = [[flags, 0], linear_len.to_ne_bytes(), [0, 0], start.to_ne_bytes(), offset.to_ne_bytes()];
        // TUN writes are all-or-nothing, and IP tolerates loss, so there is no retry.
        if let Err(error) = rustix::io::writev(&self.0, &[IoSlice::new(header.as_flattened()), IoSlice::new(packet)]) {
            tracing::debug!(%error, "failed to write a packet to the TUN device");
        }
    }
}
