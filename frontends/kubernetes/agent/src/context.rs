//! The options and state that the agent's tasks share.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use nova_kube_api::node_config::{NodeConfigSpec, NodeConfigStatus};
use nova_proto::control::ClusterDomains;
use nova_supervisor_config::PartialConfig;
use tokio::sync::watch;

use crate::install::kata::KataOptions;

/// Options of `nova-kube-agent run`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Options {
    /// Name of this node
    #[arg(long)]
    pub(crate) node: String,
    /// Namespace that nova is installed in
    #[arg(long)]
    pub(crate) namespace: String,
    /// Trust domain of the workloads' identities
    #[arg(long, value_name = "DOMAIN", value_parser = nova_model::parse_trust_domain)]
    pub(crate) trust_domain: String,
    /// Accept Kata guests, which connect over AF_VSOCK
    #[arg(long)]
    pub(crate) kata: bool,
    #[command(flatten)]
    pub(crate) kata_paths: KataOptions,
    #[command(flatten)]
    pub(crate) vsock: VsockGuardOptions,
    /// Accept pods with hostPID or hostIPC
    #[arg(long)]
    pub(crate) allow_host_namespaces: bool,
    /// Fetch SVIDs from the SPIRE agent with this admin socket
    #[arg(long, value_name = "PATH")]
    pub(crate) spire_socket: Option<PathBuf>,
    /// Let rules grant this address of the node (may be repeated)
    #[arg(long = "host-service", value_name = "NAME=IP:PORT", value_parser = HostService::parse)]
    pub(crate) host_services: Vec<HostService>,
    /// TOML to merge into the supervisors' configuration
    #[arg(long, value_name = "TOML", default_value = "", hide_default_value = true)]
    pub(crate) extra_config: PartialConfig,
    /// How long connections may stay open on a supervisor that is being replaced
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=300))]
    pub(crate) drain_seconds: u64,
    /// Address for /healthz, /readyz and /metrics
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9464")]
    pub(crate) listen: SocketAddr,
}

/// An entry of the supervisors' `[[host_services]]`, which they validate further.
#[derive(Debug, Clone)]
pub(crate) struct HostService {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

impl HostService {
    fn parse(text: &str) -> Result<Self, &'static str> {
        const SYNTAX: &str = "expected NAME=IP:PORT";

        let (name, address) = text.split_once('=').ok_or(SYNTAX)?;
        let address: SocketAddr = address.parse().map_err(|_| SYNTAX)?;
        if address.ip().is_loopback() {
            return Err("pods cannot reach the node's loopback; use another address of the node");
        }
        Ok(Self { name: name.to_owned(), address })
    }
}

/// Selects the ordinary pods that are kept from connecting to Kata VMs.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct VsockGuardOptions {
    /// Deny AF_VSOCK to ordinary pods that have no seccomp profile
    #[arg(long)]
    pub(crate) vsock_guard: bool,
    /// Leave this namespace's ordinary pods unchanged (may be repeated)
    #[arg(long, value_name = "NAMESPACE", requires = "vsock_guard")]
    pub(crate) vsock_guard_exempt: Vec<String>,
    /// containerd handlers with a default seccomp profile. NRI does not report it, and the guard would replace it.
    #[arg(skip)]
    pub(crate) seccomp_handlers: Vec<String>,
}

/// The state that the agent's tasks share.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) options: Options,
    pub(crate) dns: ClusterDns,
    pub(crate) client: kube::Client,
    /// The last known NodeConfig. It starts as the cached copy, and is kept if the object is deleted.
    pub(crate) config: watch::Receiver<Arc<NodeConfigSpec>>,
    /// The status to report. `ready` and `message` are derived from `health`.
    pub(crate) status: watch::Sender<NodeConfigStatus>,
    pub(crate) health: Health,
}

/// The cluster's DNS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterDns {
    pub(crate) servers: Vec<IpAddr>,
    pub(crate) domains: ClusterDomains,
}

/// The problems that keep the node from starting pods, by component.
#[derive(Debug, Clone, Default)]
pub(crate) struct Health(watch::Sender<BTreeMap<&'static str, String>>);

impl ClusterDns {
    /// Parses the `resolv.conf` that the kubelet writes for the agent's own pod.
    pub(crate) fn parse(resolv_conf: &str) -> anyhow::Result<Self> {
        // The search list starts with `<namespace>.svc.<domain>`, `svc.<domain>` and `<domain>`.
        let search: Vec<_> = Self::values(resolv_conf, "search").into_iter().map(normalize_domain).collect();
        let cluster = search
            .get(1)
            .and_then(|suffix| suffix.strip_prefix("svc."))
            .context("no cluster domain in /etc/resolv.conf: set clusterDomain for the kubelet")?;

        let addresses = Self::values(resolv_conf, "nameserver");
        let servers = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let domains =
            ClusterDomains { domain: cluster.to_owned(), search_domains: search.iter().skip(3).cloned().collect() };
        Ok(Self { servers, domains })
    }

    /// Returns why nova pods, which have only an IPv4 address, could resolve no name. The cluster's DNS Service has an
    /// address of its primary family.
    pub(crate) fn problem(&self) -> Option<String> {
        let first = self.servers.first().filter(|_| !self.servers.iter().any(IpAddr::is_ipv4))?;
        Some(format!(
            "the cluster's DNS server {first} has no IPv4 address, and nova pods have only IPv4: use a cluster whose \
             primary IP family is IPv4"
        ))
    }

    /// Returns the values on all lines that start with `keyword`.
    fn values<'a>(resolv_conf: &'a str, keyword: &str) -> Vec<&'a str> {
        let mut values = Vec::new();
        for line in resolv_conf.lines() {
            let mut words = line.split_whitespace();
            if words.next() == Some(keyword) {
                values.extend(words);
            }
        }
        values
    }
}

fn normalize_domain(domain: &str) -> String {
    domain.trim_end_matches('.').to_ascii_lowercase()
}

impl Health {
    /// Sets or clears a component's problem. The text should include a remedy.
    pub(crate) fn set(&self, component: &'static str, problem: Option<String>) {
        self.0.send_modify(|problems| match problem {
            Some(problem) if problems.get(component) == Some(&problem) => {}
            Some(problem) => {
                tracing::warn!(component, "{problem}");
                problems.insert(component, problem);
            }
            None => {
                problems.remove(component);
            }
        });
    }

    /// Returns the first problem, if there is any.
    pub(crate) fn problem(&self) -> Option<String> {
        self.0.borrow().values().next().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_cluster_dns_from_resolv_conf() {
        let text = "search svc.svc.k8s.example svc.k8s.example k8s.example Corp.example.\nnameserver 10.96.0.10\n";
        let domains =
            ClusterDomains { domain: "k8s.example".to_owned(), search_domains: vec!["corp.example".to_owned()] };
        let expected = ClusterDns { servers: vec![[10, 96, 0, 10].into()], domains };
        assert_eq!(ClusterDns::parse(text).unwrap(), expected);
        assert!(ClusterDns::parse("nameserver 192.0.2.1\nsearch example.com\n").is_err());
    }

    #[test]
    fn needs_ipv4_name_server() {
        let problem =
            |servers: &str| ClusterDns::parse(&format!("search a.svc.k8s svc.k8s k8s\n{servers}")).unwrap().problem();

        assert!(problem("nameserver fd00::a\n").is_some_and(|problem| problem.contains("fd00::a")));
        assert_eq!(problem("nameserver 10.96.0.10\n"), None);
        assert_eq!(problem("nameserver fd00::a\nnameserver 10.96.0.10\n"), None);
    }
}
