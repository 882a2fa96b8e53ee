//! The `[[host_services]]` sections: addresses of the node that rules may grant by name.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use nova_daemon::config::{Document, InvalidValueError};
use nova_model::host::{HOST_SERVICE_SUFFIX, Host};
use nova_model::ssrf_guard::{METADATA_V4, METADATA_V6};
use toml::de::DeValue;

use crate::value;

/// The link-local metadata services: that of most clouds, ECS task credentials, Tencent Cloud and Scaleway.
const LINK_LOCAL_METADATA: [Ipv4Addr; 4] = [
    Ipv4Addr::new(169, 254, 169, 254),
    Ipv4Addr::new(169, 254, 170, 2),
    Ipv4Addr::new(169, 254, 0, 23),
    Ipv4Addr::new(169, 254, 42, 42),
];

/// One port of a host service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostService {
    /// `<name>.host.internal`.
    pub host: Host,
    pub address: SocketAddr,
}

/// Parses the host services, which must not expose the metrics listeners, of which slot 0 has `metrics_port`,
/// or the workload `subnets`.
pub(crate) fn parse(document: &Document<'_>, metrics_port: Option<u16>, subnets: &[IpNet]) -> Vec<HostService> {
    let mut services: Vec<HostService> = Vec::new();
    for mut section in document.tables("host_services") {
        let host = section.required("name", parse_name, "set the name that rules use in `host_service`");
        let address = section.required("address", parse_address, "set it to IP:PORT");

        if let (Some(host), Some(address)) = (host, address) {
            let is_metrics = metrics_port.is_some_and(|first| matches!(address.port().checked_sub(first), Some(0 | 1)));
            if is_metrics || subnets.iter().any(|subnet| subnet.contains(&address.ip())) {
                section.reject("address", "belongs to nova or to a workload", "move the service to another one");
            }

            let mut same_port = services.iter().filter(|other| other.address.port() == address.port());
            if same_port.any(|other| other.host == host || other.address == address) {
                section.reject("address", "another entry has this port, and the same name or address", "remove one");
            }
            services.push(HostService { host, address });
        }

        section.finish();
    }

    services
}

fn parse_name(value: &DeValue<'_>) -> Result<Host, InvalidValueError> {
    let name = value::owned_text(value)?;
    match Host::parse(&format!("{name}{HOST_SERVICE_SUFFIX}")) {
        Ok(host) if nova_model::is_plain_name(&name) => Ok(host),
        _ => Err(InvalidValueError::new(format!("{name:?} is not a DNS label"), "use a-z, 0-9 and '-'")),
    }
}

fn parse_address(value: &DeValue<'_>) -> Result<SocketAddr, InvalidValueError> {
    let text = value::owned_text(value)?;
    let invalid = || InvalidValueError::new(format!("{text:?} is not one address and port"), "use IP:PORT");
    let address: SocketAddr = text.parse().map_err(|_| invalid())?;

    let ip = address.ip().to_canonical();
    if ip.is_unspecified() || ip.is_multicast() || address.port() == 0 {
        return Err(invalid());
    }

    let is_metadata = match ip {
        IpAddr::V4(v4) => LINK_LOCAL_METADATA.contains(&v4) || METADATA_V4.contains(&v4),
        IpAddr::V6(v6) => METADATA_V6.contains(&v6),
    };
    if is_metadata {
        let message = format!("{ip} is a metadata service, which has the node's credentials");
        return Err(InvalidValueError::new(message, "give the workload a credential instead"));
    }

    Ok(SocketAddr::new(ip, address.port()))
}
