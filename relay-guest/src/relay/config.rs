//! The relay's configuration. It is passed on stdin to keep the boot token out of arguments, the environment and any
//! file that the app could read.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddrV4};

use nova_proto::guest::{Dependency, EgressSocket, GuestConfig, IngressTarget, RelaySettings, SyntheticRange};
use nova_proto::link::MIN_GUEST_PORT;
use serde::{Deserialize, Serialize};

use crate::config::{ConfigError, Diagnostics, is_host_name, is_socket_name};

/// Maximum size of the configuration, in bytes.
const MAX_CONFIG_SIZE: u64 = 1 << 20;

/// Source address of inbound connections that do not show their client's: the IPv4 dummy address (RFC 7600). Apps grant
/// privileges to loopback, to their own address and to private ranges, and this is none of them.
pub(crate) const CALLER_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// Preferred port of the listener for captured connections. It is outside the ephemeral range, where apps also listen.
const CAPTURE_PORT: u16 = 15_006;

/// Configuration of the relay, derived by `nova-init` from the guest configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelayConfig {
    /// The settings from the node agent.
    #[serde(flatten)]
    pub settings: RelaySettings,
    /// Whether `nova-init` passes the descriptors of a pod's socket volume, which then replaces `socket_dir`.
    #[serde(default)]
    pub has_socket_volume: bool,
    /// Egress sockets, in the order in which `nova-init` passes their descriptors.
    #[serde(default)]
    pub egress_sockets: Vec<EgressSocket>,
    /// Source address of the app's packets. Set if `nova-init` passes a TUN device.
    pub tun_source: Option<Ipv4Addr>,
    /// The workload address. Set if `nova-init` has configured both it and `CALLER_IP`; otherwise the app is dialed
    /// over loopback.
    pub workload_ip: Option<Ipv4Addr>,
}

/// An error reading the relay configuration.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read the configuration from standard input: {0}")]
    Io(#[from] std::io::Error),
    #[error("invalid relay configuration on stdin: {0}; the relay must be started by nova-init")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

impl RelayConfig {
    /// Describes the relay of `guest`, with the descriptors that `nova-init` opens for it.
    pub fn new(guest: &GuestConfig) -> Self {
        let has_tun = guest.icmp || guest.relay.capture;
        Self {
            settings: guest.relay.clone(),
            has_socket_volume: guest.socket_volume.is_some(),
            egress_sockets: guest.egress_sockets(),
            tun_source: has_tun.then_some(guest.workload_ip),
            workload_ip: Some(guest.workload_ip),
        }
    }

    /// Reads `source` to EOF, then parses and validates it.
    pub fn read(source: impl Read) -> Result<Self, ReadError> {
        let mut text = Vec::new();
        source.take(MAX_CONFIG_SIZE).read_to_end(&mut text)?;
        let config: Self = serde_json::from_slice(&text)?;
        config.validate()?;
        Ok(config)
    }

    pub(crate) fn synthetic_range(&self) -> SyntheticRange {
        self.settings.synthetic_range.unwrap_or_default()
    }

    /// Validates every field and reports all errors together.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let mut errors = Diagnostics::default();
        errors.require(!self.settings.host_ports.is_empty(), || {
            "host_ports is empty: add the supervisor's port, 15001".into()
        });

        errors.require(self.settings.guest_port >= MIN_GUEST_PORT, || {
            let port = self.settings.guest_port;
            format!("guest_port {port} is below {MIN_GUEST_PORT}, so the supervisor will not dial it: use 15080")
        });

        errors.require(self.settings.synthetic_range.is_none() || self.settings.capture, || {
            "synthetic_range has no effect without capture: remove it".into()
        });
        if let Some((range, address)) = self.settings.synthetic_range.zip(self.tun_source) {
            errors.require(!range.contains(address), || {
                format!("synthetic_range {range} contains the workload's address {address}: use another range")
            });
        }

        errors.require(self.settings.proxy_port != 0, || "proxy_port is 0: use 3128".into());
        errors.require((1..=60_000).contains(&self.settings.max_connections), || {
            "max_connections must be 1 to 60000".into()
        });

        for ingress in &self.settings.ingress {
            self.check_ingress(ingress, &mut errors);
        }

        for (index, dependency) in self.settings.dependencies.iter().enumerate() {
            check_dependency(dependency, &mut errors);
            let host = &dependency.host;
            let address = dependency.listen_addr();
            let is_duplicate = self.settings.dependencies[..index].iter().any(|other| other.listen_addr() == address);
            errors.require(!is_duplicate, || {
                format!("dependency {host} shares {address} with another dependency: assign it a unique guest_ip")
            });
        }

        errors.finish()
    }

    fn check_ingress(&self, ingress: &IngressTarget, errors: &mut Diagnostics) {
        match ingress {
            IngressTarget::Tcp(port) => {
                errors.require(*port != 0, || "ingress has tcp port 0".into());
                errors.require(*port != self.settings.proxy_port, || {
                    format!("ingress port {port} is the relay's own proxy_port")
                });
            }
            IngressTarget::Socket(name) => errors.require(is_socket_name(name), || {
                format!("ingress socket {name:?} must be a single file name in printable ASCII")
            }),
        }
    }

    /// Returns the dependencies that share a port with the app, which then cannot bind that port on all addresses.
    pub(crate) fn conflicting_dependencies(&self) -> impl Iterator<Item = &Dependency> {
        self.settings
            .dependencies
            .iter()
            .filter(|dependency| self.settings.ingress.contains(&IngressTarget::Tcp(dependency.port)))
    }

    /// Returns the address of the listener for captured connections. The app cannot bind its port on all addresses, so
    /// the app's declared ports are avoided.
    pub(crate) fn capture_addr(&self) -> SocketAddrV4 {
        let port = (CAPTURE_PORT..u16::MAX).find(|port| !self.settings.ingress.contains(&IngressTarget::Tcp(*port)));
        SocketAddrV4::new(CALLER_IP, port.unwrap_or(CAPTURE_PORT))
    }

    /// Returns the lowest port below 1024 that the relay or the app listens on.
    pub(crate) fn lowest_privileged_port(&self) -> Option<u16> {
        let tcp = self.settings.ingress.iter().filter_map(|ingress| match ingress {
            IngressTarget::Tcp(port) => Some(*port),
            IngressTarget::Socket(_) => None,
        });
        self.settings.dependencies.iter().map(|dependency| dependency.port).chain(tcp).filter(|port| *port < 1024).min()
    }
}

fn check_dependency(dependency: &Dependency, errors: &mut Diagnostics) {
    let Dependency { host, port, guest_ip, socket: _ } = dependency;
    errors.require(is_host_name(host) && host.len() <= Dependency::MAX_HOST_LEN, || {
        format!("dependency host {host:?} is not a host name")
    });
    errors.require(*port != 0, || format!("dependency {host:?} has port 0"));
    errors
        .require(guest_ip.is_loopback(), || format!("dependency {host:?}: guest_ip {guest_ip} is not in 127.0.0.0/8"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(change: impl FnOnce(&mut serde_json::Value)) -> String {
        let mut value = serde_json::json!({
            "boot_token": "000102030405060708090a0b0c0d0e0f", "link": {"unix": {"dir": "/x"}}, "host_ports": [15001],
            "guest_port": 15080, "framed": true, "proxy_port": 3128, "ingress": [{"tcp": 8080}, {"socket": "app.sock"}],
            "dependencies": [{"host": "db.t.nova", "port": 443, "guest_ip": "127.0.1.1"}],
        });
        change(&mut value);
        value.to_string()
    }

    #[test]
    fn reports_all_errors_together() {
        let text = json(|value| {
            value["host_ports"] = serde_json::json!([]);
            value["guest_port"] = 1024.into();
            value["ingress"] = serde_json::json!([{"tcp": 3128}, {"socket": "../x"}]);
            value["dependencies"] = serde_json::json!([
                {"host": "a b", "port": 1, "guest_ip": "10.0.0.1"}, {"host": "c", "port": 1, "guest_ip": "10.0.0.1"}]);
        });

        let error = RelayConfig::read(text.as_bytes()).unwrap_err().to_string();
        assert_eq!(error.lines().count(), 1 + 8, "{error}");
    }

    #[test]
    fn rejects_unknown_nested_fields() {
        for change in [
            |value: &mut serde_json::Value| value["x"] = 1.into(),
            |value: &mut serde_json::Value| value["link"]["unix"]["x"] = 1.into(),
            |value: &mut serde_json::Value| value["dependencies"][0]["x"] = 1.into(),
            |value: &mut serde_json::Value| value["ingress"][0] = serde_json::json!({"udp": 1}),
        ] {
            assert!(matches!(RelayConfig::read(json(change).as_bytes()), Err(ReadError::Json(_))));
        }
    }

    #[test]
    fn round_trips_and_redacts_token() {
        let config = RelayConfig::read(json(|_| ()).as_bytes()).unwrap();
        assert_eq!(config.lowest_privileged_port(), Some(443));
        assert!(!format!("{config:?}").contains("000102"));
        let serialized = serde_json::to_vec(&config).unwrap();
        assert_eq!(RelayConfig::read(&serialized[..]).unwrap(), config);
    }
}
