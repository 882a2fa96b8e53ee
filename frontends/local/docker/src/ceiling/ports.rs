//! The host addresses on which containers may publish ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use nova_local::compat::{self, SettingError};
use nova_local::host::ports::listen;
use nova_local_api::PublishedPort;

use crate::error::{ApiError, Result};

/// A host address with some or all of its ports, written `IP[:PORT[-PORT]]`.
#[derive(Debug, Clone)]
pub struct PublishRange {
    ip: IpAddr,
    ports: Option<RangeInclusive<u16>>,
}

impl PublishRange {
    fn has_ip(&self, ip: IpAddr) -> bool {
        self.ip == ip || (self.ip.is_unspecified() && self.ip.is_ipv4() == ip.is_ipv4())
    }

    fn has_port(&self, port: u16) -> bool {
        self.ports.as_ref().is_none_or(|ports| ports.contains(&port))
    }
}

/// Replaces each unspecified address, and each port 0 that the node may not choose freely. `taken` has the ports of
/// other containers, which may not be listening yet.
pub(crate) fn assign_addresses(
    ranges: &[PublishRange],
    ports: &mut [PublishedPort],
    mut taken: BTreeSet<u16>,
) -> Result<()> {
    taken.extend(ports.iter().map(|port| port.listen.port()));

    for PublishedPort { listen: addr, .. } in ports {
        let mut candidates = ranges.iter().filter(|range| addr.ip().is_unspecified() || range.has_ip(addr.ip()));
        let range = candidates.find(|range| addr.port() == 0 || range.has_port(addr.port()));
        let range = range.ok_or_else(|| not_allowed(*addr))?;

        if addr.ip().is_unspecified() {
            addr.set_ip(range.ip);
        }
        if addr.port() == 0
            && let Some(mut numbers) = range.ports.clone()
        {
            let free = numbers.find(|number| taken.insert(*number) && listen((addr.ip(), *number).into()).is_ok());
            addr.set_port(free.ok_or_else(|| ApiError::conflict("all ports of `nova serve --publish` are in use"))?);
        }
    }

    Ok(())
}

pub(super) fn check(ranges: &[PublishRange], addr: SocketAddr) -> Result<()> {
    let is_allowed = ranges.iter().any(|range| range.has_ip(addr.ip()) && range.has_port(addr.port()));
    if is_allowed { Ok(()) } else { Err(not_allowed(addr)) }
}

fn not_allowed(addr: SocketAddr) -> ApiError {
    ApiError::forbidden(format!("cannot publish on {addr}: it must be within `nova serve --publish`"))
}

impl FromStr for PublishRange {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let Some((ip, ports)) = text.rsplit_once(':').filter(|_| compat::parse_host_ip(text).is_err()) else {
            return Ok(Self { ip: compat::parse_host_ip(text)?, ports: None });
        };

        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let ports = compat::parse_port(first)?..=compat::parse_port(last)?;
        if ports.is_empty() {
            return Err(SettingError::Invalid("the range is empty; write the lower port first".to_owned()));
        }

        Ok(Self { ip: compat::parse_host_ip(ip)?, ports: Some(ports) })
    }
}
