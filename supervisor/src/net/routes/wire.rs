//! Wire format between the supervisor and the route helper: fixed-layout, 24-byte messages.
//!
//! ```text
//! offset 0            1                2..4   4..8                8..24
//!        op / status  family 0, 4, 6   zero   errno (replies)     address
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Length of every message, in bytes.
pub(super) const MESSAGE_LEN: usize = 24;
/// Placeholder for messages that carry no address.
pub(super) const NO_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(super) enum Op {
    Add = 1,
    Remove = 2,
    List = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) op: Op,
    pub(super) ip: IpAddr,
}

/// Reply status. Every status except `Item` completes the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(super) enum Status {
    Ok = 1,
    Item = 2,
    OutsideSubnet = 3,
    NotOwned = 4,
    Kernel = 5,
    Malformed = 6,
    InitialNamespace = 7,
    Forwarding = 8,
    SubnetInUse = 9,
    SlotInUse = 10,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) status: Status,
    pub(super) errno: i32,
    pub(super) ip: IpAddr,
}

impl Request {
    pub(super) fn encode(self) -> [u8; MESSAGE_LEN] {
        encode(self.op as u8, 0, self.ip)
    }

    pub(super) fn parse(bytes: &[u8; MESSAGE_LEN]) -> Option<Self> {
        let (op, errno, ip) = parse(bytes)?;
        (errno == 0).then_some(Self { op: Op::from_repr(op)?, ip })
    }
}

impl Reply {
    pub(super) fn new(status: Status, ip: IpAddr) -> Self {
        Self { status, errno: 0, ip }
    }

    pub(super) fn encode(self) -> [u8; MESSAGE_LEN] {
        encode(self.status as u8, self.errno, self.ip)
    }

    pub(super) fn parse(bytes: &[u8; MESSAGE_LEN]) -> Option<Self> {
        let (status, errno, ip) = parse(bytes)?;
        Some(Self { status: Status::from_repr(status)?, errno, ip })
    }
}

fn encode(tag: u8, errno: i32, ip: IpAddr) -> [u8; MESSAGE_LEN] {
    let (family, address) = match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = ip.octets();
            (4, [a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
        }
        IpAddr::V6(ip) => (6, ip.octets()),
    };

    let mut bytes = [0; MESSAGE_LEN];
    bytes[0] = tag;
    bytes[1] = family;
    bytes[4..8].copy_from_slice(&errno.to_be_bytes());
    bytes[8..].copy_from_slice(&address);
    bytes
}

fn parse(bytes: &[u8; MESSAGE_LEN]) -> Option<(u8, i32, IpAddr)> {
    let [tag, family, 0, 0, e0, e1, e2, e3, address @ ..] = *bytes else { return None };
    let ip = match (family, address) {
        (4, [a, b, c, d, padding @ ..]) if padding == [0; 12] => IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
        (6, octets) => IpAddr::V6(Ipv6Addr::from(octets)),
        _ => return None,
    };
    Some((tag, i32::from_be_bytes([e0, e1, e2, e3]), ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_malformed_requests() {
        let valid = Request { op: Op::Add, ip: IpAddr::V4(Ipv4Addr::new(10, 64, 3, 11)) }.encode();
        for (offset, value) in [(0, 0), (0, 9), (1, 5), (2, 1), (3, 1), (7, 1), (12, 1), (23, 1)] {
            let mut corrupted = valid;
            corrupted[offset] = value;
            assert_eq!(Request::parse(&corrupted), None, "byte {offset} = {value}");
        }
    }

    #[test]
    fn messages_round_trip() {
        for ip in ["10.64.3.11", "fd00::1"] {
            let ip = ip.parse().unwrap();
            let request = Request { op: Op::Remove, ip };
            assert_eq!(Request::parse(&request.encode()), Some(request));
            let reply = Reply { status: Status::Kernel, errno: 17, ip };
            assert_eq!(Reply::parse(&reply.encode()), Some(reply));
        }
    }
}
