//! Manages the Open vSwitch flows for the node's addresses when `--ovs-bridge` is set. The flow templates are filled in
//! and applied atomically with `ovs-ofctl --bundle`.
//!
//! Each flow's cookie encodes its address, so that exactly one pod's flows can be modified, deleted or listed.

mod network;
mod reconcile;
mod route;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Mutex;

use clap::Args;
use ipnet::Ipv4Net;

use crate::history::Step;
pub(crate) use network::DedicatedNetwork;
use route::{VpcRoute, run};

const NODE_FLOWS: &str = include_str!("../../../../../../deploy/ovs/node.flows");
const SUPERVISOR_FLOWS: &str = include_str!("../../../../../../deploy/ovs/supervisor.flows");
const SERVICE_FLOWS: &str = include_str!("../../../../../../deploy/ovs/service.flows");
const SCRAPE_FLOWS: &str = include_str!("../../../../../../deploy/ovs/scrape.flows");
const STARTING_FLOWS: &str = include_str!("../../../../../../deploy/ovs/starting.flows");
const READY_FLOWS: &str = include_str!("../../../../../../deploy/ovs/ready.flows");
const DRAINING_FLOWS: &str = include_str!("../../../../../../deploy/ovs/draining.flows");
const REMOVE_FLOWS: &str = include_str!("../../../../../../deploy/ovs/gone.flows");

/// Upper half of the agent's cookies. The lower half is the IPv4 address, or 0.0.0.0 for node-wide flows.
const COOKIE_PREFIX: u64 = 0x6e6f_7661 << 32;
/// Conntrack zone for workload connections, separate from those of other users of the bridge.
const CONNTRACK_ZONE: &str = "28271";
/// Timeout argument for the OVS tools, in seconds.
const TIMEOUT_ARG: &str = "--timeout=10";
const DEFAULT_SUPERVISOR_PORT: &str = "sup";
const DEFAULT_VPC_PORT: &str = "patch-vpc";
/// The usual metrics ports of the two supervisor slots.
const DEFAULT_METRICS_PORTS: [u16; 2] = [9464, 9465];

/// Options for nodes whose workloads are behind Open vSwitch.
#[derive(Debug, Clone, Args)]
pub struct SwitchOptions {
    /// Open vSwitch bridge on which to install workload flows
    ///
    /// Either the bridge's name or the path of its management socket.
    #[arg(long = "ovs-bridge", value_name = "BRIDGE", requires = "gateway_mac", requires = "resolver")]
    pub bridge: Option<String>,
    /// Bridge port that leads to the supervisor's network namespace
    #[arg(long = "ovs-supervisor-port", value_name = "PORT", default_value = DEFAULT_SUPERVISOR_PORT)]
    pub supervisor_port: String,
    /// Bridge port that leads to the VPC
    #[arg(long = "ovs-vpc-port", value_name = "PORT", default_value = DEFAULT_VPC_PORT)]
    pub vpc_port: String,
    /// MAC address of the VPC gateway, used in the switch's ARP replies
    #[arg(long = "ovs-gateway-mac", value_name = "MAC", requires = "bridge")]
    pub gateway_mac: Option<String>,
    /// VPC resolver that supervisors may reach from their own addresses
    #[arg(long = "ovs-resolver", value_name = "IP", requires = "bridge")]
    pub resolver: Option<Ipv4Addr>,
    /// TCP service that supervisors may reach, such as Vault (repeatable)
    #[arg(long = "ovs-service", value_name = "IP:PORT", requires = "bridge", value_parser = parse_service)]
    pub services: Vec<SocketAddrV4>,
    /// Address or network that may scrape the supervisors (repeatable)
    ///
    /// It must not include the workloads of other nodes.
    #[arg(long = "ovs-scraper", value_name = "CIDR", requires = "bridge", value_parser = parse_scraper)]
    pub scrapers: Vec<Ipv4Net>,
    /// Port that scrapers may reach (repeatable)
    #[arg(long = "ovs-metrics-port", value_name = "PORT", requires = "scrapers", default_values_t = DEFAULT_METRICS_PORTS)]
    pub metrics_ports: Vec<u16>,
    /// First management address for agent-started dedicated supervisors
    ///
    /// Each gets the next address, its own network namespace and its own bridge port. The VPC must route these
    /// addresses to this node and not use them elsewhere.
    #[arg(long = "ovs-dedicated-ip", value_name = "IP", requires = "bridge")]
    pub dedicated_ip: Option<Ipv4Addr>,
}

impl SwitchOptions {
    /// Returns one template with all flows of a supervisor's port, so that they are replaced atomically.
    fn port_template(&self) -> String {
        let mut template = SUPERVISOR_FLOWS.to_owned();
        for service in &self.services {
            let flows = SERVICE_FLOWS.replace("{service_ip}", &service.ip().to_string());
            template += &flows.replace("{service_port}", &service.port().to_string());
        }

        for scraper in &self.scrapers {
            let flows = SCRAPE_FLOWS.replace("{scraper_ip}", &scraper.to_string());
            for port in &self.metrics_ports {
                template += &flows.replace("{metrics_port}", &port.to_string());
            }
        }

        template
    }
}

impl Default for SwitchOptions {
    fn default() -> Self {
        Self {
            bridge: None,
            supervisor_port: DEFAULT_SUPERVISOR_PORT.to_owned(),
            vpc_port: DEFAULT_VPC_PORT.to_owned(),
            gateway_mac: None,
            resolver: None,
            services: Vec::new(),
            scrapers: Vec::new(),
            metrics_ports: DEFAULT_METRICS_PORTS.into(),
            dedicated_ip: None,
        }
    }
}

/// The inbound traffic that the switch allows to a workload. Outbound traffic is allowed in every mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IngressMode {
    /// Only replies to the app's own connections.
    Replies,
    /// All traffic.
    All,
    /// Established connections and replies.
    Established,
}

impl IngressMode {
    /// Returns the history event for entering this mode.
    pub(crate) fn step(self) -> Step {
        match self {
            Self::Replies => Step::FlowsAdded,
            Self::All => Step::FlowsOpened,
            Self::Established => Step::FlowsLimited,
        }
    }

    fn template(self) -> &'static str {
        match self {
            Self::Replies => STARTING_FLOWS,
            Self::All => READY_FLOWS,
            Self::Established => DRAINING_FLOWS,
        }
    }
}

/// A bridge port that leads to a supervisor, with the supervisor's addresses.
#[derive(Debug)]
struct SupervisorPort {
    name: String,
    mac: String,
    management: Ipv4Addr,
}

/// An error updating the switch.
#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    #[error("cannot run {0}: install openvswitch-switch, iproute2, util-linux and ethtool")]
    Spawn(&'static str, #[source] io::Error),
    #[error(
        "{0} failed: {1}; check that ovs-vswitchd is running and that the bridge and ports match the --ovs-* options"
    )]
    CommandFailed(&'static str, String),
    #[error("the supervisor's network namespace has no gateway to {0}: configure its address and default route first")]
    NoGateway(Ipv4Addr),
    #[error("{0} is not an IPv4 address: the flows in deploy/ovs support only IPv4")]
    NotIpv4(IpAddr),
    /// The address belongs to a supervisor, whose flows keep its port restricted.
    #[error("{0} is a supervisor's own address: use different addresses for workloads and --ovs-dedicated-ip")]
    ReservedAddress(Ipv4Addr),
}

/// Manages the agent's flows on one bridge.
#[derive(Debug)]
pub struct FlowManager {
    bridge: String,
    /// Port of the shared supervisors.
    shared: SupervisorPort,
    /// Template for the flows of each supervisor's port.
    port_template: String,
    /// Node-wide values of template placeholders.
    values: Vec<(&'static str, String)>,
    /// Networks that are being removed, or whose removal failed.
    closing: Mutex<BTreeSet<DedicatedNetwork>>,
    /// Signalled when the switch has lost the pods' flows.
    flows_lost: tokio::sync::watch::Sender<()>,
}

impl FlowManager {
    /// Installs the node-wide flows and removes stale flows and networks. Returns `None` if no bridge is configured.
    ///
    /// `retained` holds the addresses of placed pods and adopted dedicated supervisors. `namespace` is the path of the
    /// shared supervisor's network namespace and defaults to the agent's.
    pub async fn open(
        options: &SwitchOptions,
        namespace: Option<&Path>,
        retained: &BTreeSet<IpAddr>,
    ) -> Result<Option<Self>, FlowError> {
        let SwitchOptions { bridge: Some(bridge), gateway_mac: Some(gateway_mac), resolver: Some(resolver), .. } =
            options
        else {
            return Ok(None);
        };

        let route = VpcRoute::discover(namespace, *resolver).await?;
        let shared = SupervisorPort { name: options.supervisor_port.clone(), mac: route.mac, management: route.source };

        let (database, name) = vsctl_args(bridge);
        let values = vec![
            ("vpc_port", options.vpc_port.clone()),
            ("gateway_ip", route.gateway.to_string()),
            ("gateway_mac", gateway_mac.clone()),
            ("resolver_ip", resolver.to_string()),
            ("zone", CONNTRACK_ZONE.to_owned()),
            ("mtu", route.mtu.to_string()),
            ("database", database),
            ("bridge", name),
        ];
        let closing = Mutex::default();
        let flows_lost = tokio::sync::watch::Sender::new(());
        let flows = Self {
            bridge: bridge.clone(),
            shared,
            port_template: options.port_template(),
            values,
            closing,
            flows_lost,
        };

        for network in flows.networks().await {
            if !retained.contains(&IpAddr::from(network.0)) {
                flows.close_network(network).await?;
            }
        }

        // Apply these first. Older agents installed them as node-wide flows, which the next line replaces.
        flows.apply_port(&flows.shared).await?;
        flows.apply(NODE_FLOWS, &flows.shared, Ipv4Addr::UNSPECIFIED).await?;

        for ip in flows.installed_addresses().await? {
            if !ip.is_unspecified() && ip != flows.shared.management && !retained.contains(&IpAddr::from(ip)) {
                flows.remove(ip.into()).await?;
            }
        }

        Ok(Some(flows))
    }

    /// Atomically sets the inbound traffic allowed to `ip`, through the port of `network` or else the shared port.
    ///
    /// [`IngressMode::Replies`] must be applied first, because the other modes only modify its flows.
    pub(crate) async fn set_ingress(
        &self,
        ip: IpAddr,
        network: Option<DedicatedNetwork>,
        mode: IngressMode,
    ) -> Result<(), FlowError> {
        let port = network.map(DedicatedNetwork::port);
        let ip = self.check_workload_ip(ip)?;
        self.apply(mode.template(), port.as_ref().unwrap_or(&self.shared), ip).await
    }

    /// Removes all flows and conntrack entries of `ip`, so that replies to this workload cannot reach the address's
    /// next owner.
    pub async fn remove(&self, ip: IpAddr) -> Result<(), FlowError> {
        let ip = self.check_workload_ip(ip)?;
        self.apply(REMOVE_FLOWS, &self.shared, ip).await?;

        let zone = format!("zone={CONNTRACK_ZONE}");
        for filter in [format!("ct_nw_src={ip}"), format!("ct_nw_dst={ip}")] {
            run("ovs-ofctl", &[TIMEOUT_ARG, "ct-flush", &self.bridge, &zone, &filter], "").await?;
        }
        Ok(())
    }

    /// Checks that `ip` is not a supervisor's or the node's address. Removing the flows with such a cookie would leave
    /// a port open to all traffic.
    fn check_workload_ip(&self, ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
        let ip = require_ipv4(ip)?;
        let is_reserved =
            ip.is_unspecified() || ip == self.shared.management || DedicatedNetwork(ip).namespace().exists();
        if is_reserved { Err(FlowError::ReservedAddress(ip)) } else { Ok(ip) }
    }

    /// Returns the addresses that have flows installed by the agent.
    async fn installed_addresses(&self) -> Result<BTreeSet<Ipv4Addr>, FlowError> {
        let cookie_filter = format!("cookie={COOKIE_PREFIX:#x}/0xffffffff00000000");
        let dump =
            run("ovs-ofctl", &[TIMEOUT_ARG, "--no-stats", "dump-flows", &self.bridge, &cookie_filter], "").await?;
        Ok(dump.lines().filter_map(flow_address).collect())
    }

    async fn apply_port(&self, port: &SupervisorPort) -> Result<(), FlowError> {
        self.apply(&self.port_template, port, port.management).await
    }

    async fn apply(&self, template: &str, port: &SupervisorPort, ip: Ipv4Addr) -> Result<(), FlowError> {
        let flows = self.render(template, port, ip);
        run("ovs-ofctl", &[TIMEOUT_ARG, "--bundle", "add-flows", &self.bridge, "-"], &flows).await?;
        Ok(())
    }

    fn render(&self, template: &str, port: &SupervisorPort, ip: Ipv4Addr) -> String {
        let per_flow = [
            ("supervisor_port", port.name.clone()),
            ("supervisor_mac", port.mac.clone()),
            ("management_ip", port.management.to_string()),
            ("ip", ip.to_string()),
            ("cookie", format!("{:#x}", COOKIE_PREFIX | u64::from(u32::from(ip)))),
        ];

        let mut text = template.to_owned();
        for (name, value) in self.values.iter().chain(&per_flow) {
            text = text.replace(&format!("{{{name}}}"), value);
        }
        text
    }
}

fn parse_service(text: &str) -> Result<SocketAddrV4, &'static str> {
    text.parse().map_err(|_| "use an IPv4 address and a port, such as 10.0.8.2:8200")
}

fn parse_scraper(text: &str) -> Result<Ipv4Net, &'static str> {
    if let Ok(address) = text.parse::<Ipv4Addr>() {
        return Ok(address.into());
    }

    match text.parse::<Ipv4Net>() {
        Ok(network) if network == network.trunc() => Ok(network),
        _ => Err("use an IPv4 address, or a network without host bits such as 10.0.8.0/28"),
    }
}

/// Returns the shell-quoted `--db` option and bridge name for `ovs-vsctl`. If `bridge` is a socket path, the database
/// is assumed to be in the same directory.
fn vsctl_args(bridge: &str) -> (String, String) {
    match bridge.rsplit_once('/') {
        Some((dir, socket)) => {
            (shell_quote(&format!("--db=unix:{dir}/db.sock")), shell_quote(socket.trim_end_matches(".mgmt")))
        }
        None => (String::new(), shell_quote(bridge)),
    }
}

/// Quotes `word` as a single shell word.
fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn require_ipv4(ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
    match ip {
        IpAddr::V4(ip) => Ok(ip),
        IpAddr::V6(_) => Err(FlowError::NotIpv4(ip)),
    }
}

/// Returns the address encoded in the cookie of a `dump-flows` line, if the agent installed the flow.
fn flow_address(line: &str) -> Option<Ipv4Addr> {
    let (_, cookie) = line.split_once("cookie=0x")?;
    let cookie = u64::from_str_radix(cookie.split(',').next()?, 16).ok()?;
    u32::try_from(cookie ^ COOKIE_PREFIX).ok().map(Ipv4Addr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn flows() -> FlowManager {
        let names = ["vpc_port", "gateway_ip", "gateway_mac", "resolver_ip", "zone", "mtu", "database", "bridge"];
        let values = names.map(|name| (name, name.to_uppercase())).to_vec();
        FlowManager {
            bridge: "br-wl".into(),
            shared: DedicatedNetwork(Ipv4Addr::LOCALHOST).port(),
            port_template: SUPERVISOR_FLOWS.into(),
            values,
            closing: Mutex::default(),
            flows_lost: tokio::sync::watch::Sender::new(()),
        }
    }

    #[test]
    fn renders_templates_with_cookies() {
        let ip = Ipv4Addr::new(10, 64, 3, 21);
        let services = vec![parse_service("10.0.8.2:8200").unwrap()];
        let scrapers = vec![parse_scraper("10.0.8.5").unwrap()];
        let port_template = SwitchOptions { services, scrapers, ..SwitchOptions::default() }.port_template();

        for template in [NODE_FLOWS, &port_template, STARTING_FLOWS, READY_FLOWS, DRAINING_FLOWS, REMOVE_FLOWS] {
            let text = flows().render(template, &flows().shared, ip);
            assert!(!text.contains(['{', '}']), "{text}");
            let mut added = text.lines().filter(|line| line.starts_with("add "));
            assert!(added.all(|line| flow_address(line) == Some(ip)), "{text}");
        }
    }

    #[test]
    fn accepts_bridge_name_or_socket() {
        assert_eq!(vsctl_args("br-wl"), (String::new(), "'br-wl'".to_owned()));
        assert_eq!(vsctl_args("/a b/br-wl.mgmt"), ("'--db=unix:/a b/db.sock'".to_owned(), "'br-wl'".to_owned()));
        assert_eq!(shell_quote("it's; $(true)"), r"'it'\''s; $(true)'");
    }

    #[test]
    fn rejects_reserved_workload_ips() {
        let flows = flows();
        for reserved in [flows.shared.management, Ipv4Addr::UNSPECIFIED] {
            let result = flows.check_workload_ip(reserved.into());
            assert!(matches!(result, Err(FlowError::ReservedAddress(ip)) if ip == reserved));
        }
        assert!(flows.check_workload_ip(Ipv4Addr::new(10, 64, 3, 21).into()).is_ok());
    }

    #[test]
    fn ignores_foreign_flows() {
        assert_eq!(flow_address(" cookie=0x0, priority=0 actions=NORMAL"), None);
        let own = " cookie=0x6e6f76610a400315, table=1, priority=200";
        assert_eq!(flow_address(own), Some(Ipv4Addr::new(10, 64, 3, 21)));
        assert!(require_ipv4("fd00::1".parse().unwrap()).is_err());
    }
}
