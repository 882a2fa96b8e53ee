//! The name servers in resolv.conf(5).

use std::net::{SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;

const DNS_PORT: u16 = 53;

/// Returns the usable name servers in order. Like libc, skips invalid lines.
pub fn name_servers(text: &str) -> Vec<SocketAddr> {
    text.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    if fields.next()? != "nameserver" {
        return None;
    }
    parse_server(fields.next()?)
}

/// Parses an IP address with an optional zone, which is an interface's name or index (RFC 4007, section 11).
pub(crate) fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    };

    let scope = if_nametoindex(zone).or_else(|_| zone.parse()).ok()?;
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_usable_servers() {
        let text = "# nameserver 1.1.1.1\nnameserver 127.0.0.53 # stub\nsearch a\nnameserver\t::1\n\
                    nameserver fe80::1%lo\nnameserver fe80::2%7\nnameserver fe80::3%missing0\nnameserver";
        let servers: Vec<_> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["127.0.0.53:53", "[::1]:53", "[fe80::1%1]:53", "[fe80::2%7]:53"]);
    }
}
