//! The handover from nova-init to the relay: file descriptors that only root can create, followed by the configuration.
//!
//! Both are sent over the relay's standard input, which is a Unix socket.
//!
//! ```text
//! (' ' + SCM_RIGHTS batch)* | JSON | EOF
//! ```
//!
//! Each batch is attached to a single space, which JSON ignores. Without descriptors the stream is plain JSON.

use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use crate::relay::config::RelayConfig;

/// Descriptors per message. The kernel's limit is 253 (`SCM_MAX_FD`).
const MAX_FDS_PER_MESSAGE: usize = 128;
/// Maximum configuration size, in bytes.
const MAX_CONFIG_BYTES: usize = 1 << 20;

/// File descriptors that nova-init creates as root for the relay.
#[derive(Debug, Default)]
pub struct RelayFds {
    /// One listener per entry of the configuration's `egress_sockets`.
    pub sockets: Vec<UnixListener>,
    /// The TUN device for pings and capture, if `tun_source` is configured.
    pub tun: Option<OwnedFd>,
    /// Set if the configuration has `has_socket_volume`.
    pub socket_volume: Option<SocketVolumeFds>,
}

/// The relay's access to a pod's socket volume.
#[derive(Debug)]
pub struct SocketVolumeFds {
    /// The egress socket in the volume.
    pub egress: UnixListener,
    /// The channel over which `nova-init` connects to the app's sockets.
    pub broker: UnixStream,
}

impl RelayFds {
    /// Sends the descriptors and the configuration, then closes the stream.
    pub fn send(&self, mut stream: UnixStream, config: &[u8]) -> io::Result<()> {
        let sockets = self.sockets.iter().map(AsFd::as_fd);
        let mut fds: Vec<BorrowedFd<'_>> = sockets.chain(self.tun.as_ref().map(AsFd::as_fd)).collect();
        if let Some(SocketVolumeFds { egress, broker }) = &self.socket_volume {
            fds.extend([egress.as_fd(), broker.as_fd()]);
        }

        for batch in fds.chunks(MAX_FDS_PER_MESSAGE) {
            send_with_fds(&stream, b' ', batch)?;
        }
        stream.write_all(config)
    }

    /// Assigns received descriptors to their roles. Fails if their number does not match the configuration.
    pub fn from_fds(config: &RelayConfig, descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let volume_fds = if config.has_socket_volume { 2 } else { 0 };
        let expected = config.egress_sockets.len() + usize::from(config.tun_source.is_some()) + volume_fds;
        let received = descriptors.len();
        if received != expected {
            let detail =
                format!("the configuration requires {expected} file descriptors, but {received} were received");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, detail));
        }

        let mut descriptors = descriptors.into_iter();
        let sockets = descriptors.by_ref().take(config.egress_sockets.len()).map(UnixListener::from).collect();
        let tun = if config.tun_source.is_some() { descriptors.next() } else { None };
        let socket_volume = match (descriptors.next(), descriptors.next()) {
            (Some(egress), Some(broker)) => Some(SocketVolumeFds { egress: egress.into(), broker: broker.into() }),
            _ => None,
        };
        Ok(Self { sockets, tun, socket_volume })
    }
}

/// Reads `fd` to EOF and returns the configuration and any attached descriptors. Falls back to `read(2)` if it is not a
/// socket.
///
/// # Errors
/// Fails on an I/O error or if the configuration exceeds 1 MiB.
pub fn receive(fd: BorrowedFd<'_>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut text = Vec::new();
    let mut descriptors = Vec::new();
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let read = match recv_with_fds(fd, &mut buffer, &mut descriptors) {
            Err(error) if error == rustix::io::Errno::NOTSOCK => rustix::io::read(fd, &mut buffer)?,
            read => read?,
        };

        if read == 0 {
            return Ok((text, descriptors));
        }

        text.extend_from_slice(&buffer[..read]);
        if text.len() > MAX_CONFIG_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the configuration is longer than 1 MiB"));
        }
    }
}

/// Sends one byte with up to 128 descriptors attached (`SCM_RIGHTS`).
pub fn send_with_fds(stream: &UnixStream, byte: u8, fds: &[BorrowedFd<'_>]) -> rustix::io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(rustix::io::Errno::INVAL);
    }
    sendmsg(stream, &[IoSlice::new(&[byte])], &mut control, SendFlags::NOSIGNAL).map(drop)
}

/// Performs one `recvmsg(2)`, appending any received descriptors to `descriptors`.
pub(crate) fn recv_with_fds(
    fd: BorrowedFd<'_>,
    buffer: &mut [u8],
    descriptors: &mut Vec<OwnedFd>,
) -> rustix::io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(fd, &mut [IoSliceMut::new(buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)?;

    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            descriptors.extend(fds);
        }
    }

    Ok(received.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receives_descriptors_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let paths: Vec<_> = (0..300).map(|number| dir.path().join(number.to_string())).collect();
        let sockets = paths.iter().map(|path| UnixListener::bind(path).unwrap()).collect();
        let (sender, receiver) = UnixStream::pair().unwrap();
        let sent = std::thread::spawn(move || RelayFds { sockets, ..RelayFds::default() }.send(sender, b"{}"));
        let (text, descriptors) = receive(receiver.as_fd()).unwrap();
        sent.join().unwrap().unwrap();
        assert_eq!(text.trim_ascii(), b"{}");

        let path_of = |fd| UnixListener::from(fd).local_addr().unwrap().as_pathname().unwrap().to_owned();
        assert_eq!(descriptors.into_iter().map(path_of).collect::<Vec<_>>(), paths);
    }

    #[test]
    fn reads_config_from_pipe() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"{}").unwrap();
        drop(writer);
        let (text, descriptors) = receive(reader.as_fd()).unwrap();
        assert!(text == b"{}" && descriptors.is_empty());
    }
}
