//! The kinds of destination that a host can name. `destination_kind` in the Rego policy mirrors this module.

use std::net::IpAddr;

use super::Host;

/// The domain of the services that a node's operator exposes.
pub const HOST_SERVICE_SUFFIX: &str = ".host.internal";

/// The kind of destination that a host names, judged by its text alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostKind<'a> {
    /// `NAME.TENANT.nova`, or a single label.
    Workload {
        /// The workload's ID.
        name: &'a str,
        /// `None` for the caller's own tenant.
        tenant: Option<&'a str>,
    },
    /// `NAME.TENANT.svc`, the part of a Service that is outside nova.
    Service {
        /// The Service's tenant.
        tenant: &'a str,
    },
    /// `NAME.host.internal`, with that name.
    HostService(&'a str),
    /// A private address, or any other name under `.nova` or `.svc`.
    Private,
    /// Any other name or address. The SSRF guard may still forbid it.
    Public,
}

impl Host {
    /// Returns the kind of destination that this host names.
    pub fn kind(&self) -> HostKind<'_> {
        if let Some(address) = self.address() {
            return if is_private(address) { HostKind::Private } else { HostKind::Public };
        }

        let text = self.as_str();
        if let Some(name) = text.strip_suffix(HOST_SERVICE_SUFFIX) {
            return HostKind::HostService(name);
        }

        let Some((name, domain)) = text.split_once('.') else { return HostKind::Workload { name: text, tenant: None } };
        match domain.split_once('.') {
            Some((tenant, "nova")) => HostKind::Workload { name, tenant: Some(tenant) },
            Some((tenant, "svc")) => HostKind::Service { tenant },
            _ if text.ends_with(".nova") || text.ends_with(".svc") => HostKind::Private,
            _ => HostKind::Public,
        }
    }
}

/// Returns whether `address` is in a range of RFC 1918, RFC 6598 or RFC 4193.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..=127, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}
