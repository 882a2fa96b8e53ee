//! The kernel's view of a TCP connection (`TCP_INFO`).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::libc;

/// The parts of `struct tcp_info` that show whether the peer is reachable.
#[derive(Debug, Clone, Copy)]
pub struct TcpInfo {
    /// Time since the last data or ACK from the peer.
    pub since_received: Duration,
    /// Time since data was last sent or retransmitted.
    pub since_data_sent: Duration,
    /// Consecutive retransmission timeouts.
    pub retransmits: u8,
    /// Keepalive or zero-window probes sent since the last ACK.
    pub unanswered_probes: u8,
    /// Segments that were sent and are not acknowledged yet.
    pub segments_in_flight: u32,
}

/// Reads the state of a TCP socket.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn tcp_info(socket: BorrowedFd<'_>) -> io::Result<TcpInfo> {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let fd = socket.as_raw_fd();
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;

    // SAFETY: the kernel writes at most `length` bytes, the size of a local that outlives the call.
    let result =
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) };
    nix::errno::Errno::result(result)?;

    Ok(TcpInfo {
        since_received: Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into()),
        since_data_sent: Duration::from_millis(info.tcpi_last_data_sent.into()),
        retransmits: info.tcpi_retransmits,
        unanswered_probes: info.tcpi_probes,
        segments_in_flight: info.tcpi_unacked,
    })
}
