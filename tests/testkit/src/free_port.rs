//! Port allocation that is exclusive across threads, processes and users.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};

use socket2::{Domain, Socket, Type};

/// Reserves a TCP port until this process exits. The port is below the kernel's ephemeral range, so it stays free until
/// the program under test binds it.
pub fn free_port() -> u16 {
    claims("port", 16_000).map(|index| 16_000 + index).find(|port| is_free(*port)).unwrap()
}

/// Yields indices below `count`, and reserves each one until this process exits, at the cost of one descriptor.
///
/// A claim is an abstract Unix socket: it has no owner or permissions, is scoped to the network namespace, and is
/// released even if the process is killed.
pub(crate) fn claims(kind: &str, count: u16) -> impl Iterator<Item = u16> {
    // Spreading the start avoids immediate reuse of an index that children of an exited test may still use.
    let start = u16::try_from(std::process::id().wrapping_mul(101) % u32::from(count)).unwrap();
    (start..count).chain(0..start).filter(move |index| {
        let name = net::SocketAddr::from_abstract_name(format!("nova-test/{kind}/{index}")).unwrap();
        match UnixDatagram::bind_addr(&name) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => false,
            bound => {
                std::mem::forget(bound.expect("failed to bind claim socket"));
                true
            }
        }
    })
}

/// Probes with a socket that does not listen. A child forked by another test briefly holds a copy of it, and a copy of
/// a listener would keep the port in use.
fn is_free(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into()).is_ok()
}
