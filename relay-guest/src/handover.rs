//! What nova-init hands to the relay on its standard input, a Unix socket: descriptors that only root can make, then the
//! configuration.
//!
//! ```text
//! ' ' + descriptors, at most BATCH a message ... | JSON | end
//! ```
//!
//! Each batch rides on a space, which JSON ignores, so without descriptors there is nothing but the JSON.

use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

use crate::relay::config::RelayConfig;

/// Descriptors in one message; the kernel takes 253.
const MAX_FDS_PER_MESSAGE: usize = 128;
/// Longest configuration that is read, in bytes.
const MAX_CONFIG_BYTES: usize = 1 << 20;

/// What root made for the relay.
#[derive(Debug, Default)]
pub struct RelayFds {
    /// Listening, one for each of the configuration's `egress_sockets`.
    pub sockets: Vec<UnixListener>,
    /// The device that the app's pings go to, if the configuration has `ping_from`.
    pub tun: Option<OwnedFd>,
}

impl RelayFds {
    /// Sends all of it and the configuration, then ends.
    ///
    /// # Errors
    /// When the relay ended.
    pub fn send(&self, mut stream: UnixStream, config: &[u8]) -> io::Result<()> {
        let sockets = self.sockets.iter().map(AsFd::as_fd);
        let fds: Vec<BorrowedFd<'_>> = sockets.chain(self.tun.as_ref().map(AsFd::as_fd)).collect();
        for batch in fds.chunks(MAX_FDS_PER_MESSAGE) {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(batch));
            sendmsg(&stream, &[IoSlice::new(b" ")], &mut control, SendFlags::NOSIGNAL)?;
        }
        stream.write_all(config)
    }

    /// Tells what the descriptors are.
    ///
    /// # Errors
    /// When there are more or fewer than the configuration speaks of.
    pub fn from_fds(config: &RelayConfig, descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let expected = config.egress_sockets.len() + usize::from(config.ping_from.is_some());
        if descriptors.len() != expected {
            let detail = format!(
                "the configuration speaks of {expected} sockets and devices, but {} were handed over",
                descriptors.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, detail));
        }
        let mut descriptors = descriptors.into_iter();
        let sockets = descriptors.by_ref().take(config.egress_sockets.len()).map(UnixListener::from).collect();
        Ok(Self { sockets, tun: descriptors.next() })
    }
}

/// Reads to the end of `from`: the configuration's text, and the descriptors that came with it. What is no socket has none.
///
/// # Errors
/// When it breaks or is too long.
pub fn receive(fd: BorrowedFd<'_>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let (mut text, mut descriptors) = (Vec::new(), Vec::new());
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

/// Reads once, and keeps the descriptors that came with the bytes.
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

    fn listener(dir: &tempfile::TempDir, name: &str) -> UnixListener {
        UnixListener::bind(dir.path().join(name)).expect("bound")
    }

    #[test]
    fn receives_descriptors_in_order() {
        let dir = tempfile::tempdir().expect("dir");
        let names: Vec<String> = (0..300).map(|number| number.to_string()).collect();
        let sockets = names.iter().map(|name| listener(&dir, name)).collect();
        let (sender, receiver) = UnixStream::pair().expect("a pair");
        let sent = std::thread::spawn(move || RelayFds { sockets, tun: None }.send(sender, b"{}"));
        let (text, descriptors) = receive(receiver.as_fd()).expect("received");
        sent.join().expect("no panic").expect("sent");
        assert_eq!(text.trim_ascii(), b"{}");
        let received: Vec<String> = descriptors
            .into_iter()
            .map(|fd| UnixListener::from(fd).local_addr().expect("an address"))
            .map(|address| address.as_pathname().expect("a path").display().to_string())
            .collect();
        assert_eq!(received, names.iter().map(|name| dir.path().join(name).display().to_string()).collect::<Vec<_>>());
    }

    #[test]
    fn reads_config_from_pipe() {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        writer.write_all(b"{}").expect("written");
        drop(writer);
        let (text, descriptors) = receive(reader.as_fd()).expect("received");
        assert!(text == b"{}" && descriptors.is_empty());
    }
}
