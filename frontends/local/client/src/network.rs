//! Warnings about proxies. A workload that may connect to one can reach any host, without rules or audit records.

use std::net::Ipv4Addr;

use nova_local::audit_budget;
use nova_local::home::{Home, StateError};
use nova_local::network::{NetworkSettings, Proxy};
use nova_local_api::{Destination, Grant, HTTP_PORT, HTTPS_PORT, WorkloadSpec};

use crate::node::LocalNode;
use crate::note::Note;

/// The variables that make an app use a proxy, in any case.
const APP_VARIABLES: [&str; 3] = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"];

/// The proxies of the node, of this command's environment and of one workload's.
#[derive(Default)]
pub struct KnownProxies {
    all: Vec<Proxy>,
    /// Whether the node has one.
    pub is_in_use: bool,
}

/// A failure of getifaddrs(3).
#[derive(Debug, thiserror::Error)]
#[error("failed to list this machine's addresses: {0}")]
pub struct InterfacesError(nix::Error);

impl KnownProxies {
    /// Collects the proxies.
    pub fn load(home: &Home, workload: Option<&WorkloadSpec>) -> Result<Self, StateError> {
        let names = APP_VARIABLES.into_iter().flat_map(|name| [name.to_owned(), name.to_ascii_lowercase()]);
        let mut proxies = Vec::from_iter(NetworkSettings::load(home)?.proxy);
        let is_in_use = !proxies.is_empty();

        for name in names {
            let own = std::env::var(&name).ok();
            let apps = workload.and_then(|workload| workload.guest.env.get(&name));
            proxies.extend(own.iter().chain(apps).filter_map(|url| parse_any_scheme(url)));
        }

        Ok(Self { all: proxies, is_in_use })
    }

    /// Returns whether `grant` may lead to one of them. A proxy has many names, so an unusual port is enough.
    pub fn may_include(&self, grant: &Grant) -> bool {
        let mut on_port = self.all.iter().filter(|proxy| Some(proxy.port) == grant.port);
        on_port.any(|proxy| match &grant.to {
            Destination::Workload(to) => to.name == proxy.host,
            Destination::Host(name) if matches!(proxy.port, HTTP_PORT | HTTPS_PORT) => {
                *name == proxy.host || grant.to.is_host_alias() || !grant.addresses.is_empty()
            }
            Destination::Host(_) | Destination::Range(_) => true,
        })
    }
}

fn parse_any_scheme(url: &str) -> Option<Proxy> {
    Proxy::parse(url).ok().or_else(|| Proxy::parse(url.split_once("://")?.1).ok())
}

/// Warns about the proxy and audit settings that will not work as the user expects for a new workload.
pub fn warn(node: &LocalNode, workload: &WorkloadSpec) -> Result<(), StateError> {
    warn_about_environment(node)?;

    if let Some(variable) = external_proxy_variable(workload) {
        node.note(Note::AppProxy { name: &workload.name, variable });
    }

    warn_about_grants(node, workload, &workload.grants)
}

/// Warns about variables that have no effect, because the node was started with other values.
pub fn warn_about_environment(node: &LocalNode) -> Result<(), StateError> {
    let active = NetworkSettings::load(node.home())?;
    match NetworkSettings::from_env().map(|wanted| wanted.difference(&active)) {
        Ok(None) => {}
        Ok(Some(variable)) => node.note(Note::VariableChanged { variable }),
        Err(error) => node.note(Note::InvalidVariable(&error)),
    }

    match audit_budget::from_env() {
        Ok(Some(wanted)) if audit_budget::load(node.home())? != Some(wanted) => {
            node.note(Note::VariableChanged { variable: audit_budget::VARIABLE });
        }
        Ok(_) => {}
        Err(error) => node.note(Note::InvalidVariable(&error)),
    }

    Ok(())
}

/// Returns a variable that sends the app's calls to a proxy that is not a workload.
fn external_proxy_variable(workload: &WorkloadSpec) -> Option<&str> {
    for (name, url) in &workload.guest.env {
        let is_proxy = APP_VARIABLES.contains(&name.to_ascii_uppercase().as_str());
        if is_proxy && parse_any_scheme(url).is_some_and(|proxy| proxy.host.contains('.')) {
            return Some(name);
        }
    }

    None
}

/// Warns about the `grants` of `workload` that a proxy makes useless or dangerous.
pub fn warn_about_grants(node: &LocalNode, workload: &WorkloadSpec, grants: &[Grant]) -> Result<(), StateError> {
    let settings = NetworkSettings::load(node.home())?;
    let proxies = KnownProxies::load(node.home(), Some(workload))?;

    for grant in grants.iter().filter(|grant| !matches!(grant.to, Destination::Workload(_))) {
        if grant.to.is_any_host() && settings.proxy.is_some() && !settings.trusts_proxy {
            node.note(Note::WildcardBehindProxy);
        } else if proxies.may_include(grant) {
            node.note(Note::GrantToProxy { name: &workload.name, grant });
        }
    }

    Ok(())
}

/// Returns whether an interface of this machine has `address`.
pub fn is_own_address(address: Ipv4Addr) -> Result<bool, InterfacesError> {
    let interfaces = nix::ifaddrs::getifaddrs().map_err(InterfacesError)?;
    let mut addresses = interfaces.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
    Ok(address.is_loopback() || addresses.any(|own| own == address))
}
