//! The flows of the node's addresses in Open vSwitch, where `--ovs-bridge` names one: the templates of `deploy/ovs`, filled in and given to
//! `ovs-ofctl`, each file as a whole or not at all.
//!
//! A flow's cookie names the address that it is for, so that exactly the flows of one pod can be changed, removed and read back.

mod network;
mod watch;
mod way;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Mutex;

use clap::Args;

use crate::history::Step;
pub use network::DedicatedNetwork;
use way::{VpcRoute, run};

const NODE_FLOWS: &str = include_str!("../../../../../deploy/ovs/node.flows");
const SUPERVISOR_FLOWS: &str = include_str!("../../../../../deploy/ovs/supervisor.flows");
const STARTING_FLOWS: &str = include_str!("../../../../../deploy/ovs/starting.flows");
const READY_FLOWS: &str = include_str!("../../../../../deploy/ovs/ready.flows");
const DRAINING_FLOWS: &str = include_str!("../../../../../deploy/ovs/draining.flows");
const REMOVE_FLOWS: &str = include_str!("../../../../../deploy/ovs/gone.flows");

/// Upper half of our cookies; the lower half is the address. That of the node's own flows is 0.0.0.0.
const COOKIE_PREFIX: u64 = 0x6e6f_7661 << 32;
/// Where the switch remembers connections of workloads: apart from what others on the bridge let it remember.
const CONNTRACK_ZONE: &str = "28271";
/// Seconds that the switch gets for an answer.
const TIMEOUT_ARG: &str = "--timeout=10";

/// Options for a node whose workloads are behind Open vSwitch.
#[derive(Debug, Clone, Args)]
pub struct SwitchOptions {
    /// Workload bridge of Open vSwitch, by name or by the path of its management socket: workloads get the flows of deploy/ovs there.
    #[arg(long = "ovs-bridge", value_name = "BRIDGE", requires = "gateway_mac", requires = "resolver")]
    pub bridge: Option<String>,
    /// Port of that bridge to the supervisor's network namespace.
    #[arg(long = "ovs-supervisor-port", value_name = "PORT", default_value = "sup")]
    pub supervisor_port: String,
    /// Port of that bridge to the VPC.
    #[arg(long = "ovs-vpc-port", value_name = "PORT", default_value = "patch-vpc")]
    pub vpc_port: String,
    /// Hardware address of the VPC's gateway, as the switch answers ARP for it.
    #[arg(long = "ovs-gateway-mac", value_name = "MAC", requires = "bridge")]
    pub gateway_mac: Option<String>,
    /// The VPC's resolver: all that the supervisor's own address may reach.
    #[arg(long = "ovs-resolver", value_name = "IP", requires = "bridge")]
    pub resolver: Option<Ipv4Addr>,
    /// First management address of the dedicated supervisors that this agent starts: each has a network namespace and a port of the bridge
    /// to itself, and the next address. The VPC must lead them to this node, and nobody else may have them.
    #[arg(long = "ovs-dedicated-ip", value_name = "IP", requires = "bridge")]
    pub dedicated_ip: Option<Ipv4Addr>,
}

/// What comes in to a workload through the switch. What goes out is open in each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IngressMode {
    /// Replies to what its app called.
    Replies,
    /// Everybody.
    All,
    /// Connections that are open, and replies.
    Established,
}

impl IngressMode {
    /// What the history says of it.
    #[must_use]
    pub fn step(self) -> Step {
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

/// A port of the bridge to a supervisor, and what is behind it.
#[derive(Debug)]
struct SupervisorPort {
    name: String,
    mac: String,
    management: Ipv4Addr,
}

/// Why the switch does not have the flows that it should have.
#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    /// A program is missing or ended early.
    #[error("cannot run {0}: install openvswitch-switch, iproute2, util-linux and ethtool")]
    Spawn(&'static str, #[source] io::Error),
    /// A program failed.
    #[error("{0} says: {1}; see that ovs-vswitchd runs and that bridge and ports are named as in the options --ovs-*")]
    CommandFailed(&'static str, String),
    /// The supervisor's namespace is not set up.
    #[error(
        "the supervisor's network namespace reaches {0} over no gateway: give it its address and a default route first"
    )]
    NoGateway(Ipv4Addr),
    /// There are no templates for it.
    #[error("{0} is no IPv4 address: only such have flows in deploy/ovs")]
    NotIpv4(IpAddr),
    /// Its flows are what keeps a supervisor's port closed.
    #[error("{0} is a supervisor's own address: give workloads and --ovs-dedicated-ip others")]
    ReservedAddress(Ipv4Addr),
}

/// The bridge, and what is the same in all of its flows.
#[derive(Debug)]
pub struct FlowManager {
    bridge: String,
    /// The port to the supervisors that workloads share.
    shared: SupervisorPort,
    /// Placeholders of the templates that have one value on this node.
    values: Vec<(&'static str, String)>,
    /// Networks that are being removed, or could not be.
    closing: Mutex<BTreeSet<DedicatedNetwork>>,
    /// Told when the switch has lost the flows of pods.
    flows_lost: tokio::sync::watch::Sender<()>,
}

impl FlowManager {
    /// Adds the node's own flows and removes those of others than `kept`, pods that are placed and dedicated supervisors that go on, if a
    /// bridge is named at all. `namespace` is the shared supervisor's, as in `/run/netns`; ours without it.
    ///
    /// # Errors
    /// When that namespace has no gateway yet, or the switch refuses.
    pub async fn open(
        options: &SwitchOptions,
        namespace: Option<&Path>,
        retained: &BTreeSet<IpAddr>,
    ) -> Result<Option<Self>, FlowError> {
        let (Some(bridge), Some(gateway_mac), Some(resolver)) =
            (&options.bridge, &options.gateway_mac, options.resolver)
        else {
            return Ok(None);
        };
        let route = VpcRoute::discover(namespace, resolver).await?;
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
        let (closing, flows_lost) = (Mutex::default(), tokio::sync::watch::Sender::new(()));
        let flows = Self { bridge: bridge.clone(), shared, values, closing, flows_lost };
        for network in flows.networks().await {
            if !retained.contains(&IpAddr::from(network.0)) {
                flows.close_network(network).await?;
            }
        }
        // First: an agent of an earlier version has them among the node's, which are replaced then.
        flows.apply(SUPERVISOR_FLOWS, &flows.shared, flows.shared.management).await?;
        flows.apply(NODE_FLOWS, &flows.shared, Ipv4Addr::UNSPECIFIED).await?;
        for ip in flows.installed_addresses().await? {
            if !ip.is_unspecified() && ip != flows.shared.management && !retained.contains(&IpAddr::from(ip)) {
                flows.remove(ip.into()).await?;
            }
        }
        Ok(Some(flows))
    }

    /// Lets `passage` come in to `ip`, by the port of its supervisor, which is the shared one without a network of its `own`.
    /// [`Passage::Replies`] is first: the others only change what it made.
    ///
    /// # Errors
    /// When the switch refuses; all is as before then.
    pub async fn set_ingress(&self, ip: IpAddr, network: Option<DedicatedNetwork>, mode: IngressMode) -> Result<(), FlowError> {
        let port = network.map(DedicatedNetwork::port);
        self.apply(mode.template(), port.as_ref().unwrap_or(&self.shared), self.check_workload_ip(ip)?).await
    }

    /// Removes all flows of `ip`, and what the switch remembers of its connections: no reply to this workload gets to the next one.
    ///
    /// # Errors
    /// When the switch refuses.
    pub async fn remove(&self, ip: IpAddr) -> Result<(), FlowError> {
        let ip = self.check_workload_ip(ip)?;
        self.apply(REMOVE_FLOWS, &self.shared, ip).await?;
        let zone = format!("zone={CONNTRACK_ZONE}");
        for filter in [format!("ct_nw_src={ip}"), format!("ct_nw_dst={ip}")] {
            run("ovs-ofctl", &[TIMEOUT_ARG, "ct-flush", &self.bridge, &zone, &filter], "").await?;
        }
        Ok(())
    }

    /// `ip`, unless it is a supervisor's or the node's: without the flows that such a cookie names, a port is open to everything.
    fn check_workload_ip(&self, ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
        let ip = require_ipv4(ip)?;
        let is_reserved = ip.is_unspecified() || ip == self.shared.management || DedicatedNetwork(ip).namespace().exists();
        if is_reserved { Err(FlowError::ReservedAddress(ip)) } else { Ok(ip) }
    }

    /// The addresses that have flows of ours.
    async fn installed_addresses(&self) -> Result<BTreeSet<Ipv4Addr>, FlowError> {
        let cookie_filter = format!("cookie={COOKIE_PREFIX:#x}/0xffffffff00000000");
        let dump = run("ovs-ofctl", &[TIMEOUT_ARG, "--no-stats", "dump-flows", &self.bridge, &cookie_filter], "").await?;
        Ok(dump.lines().filter_map(flow_address).collect())
    }

    async fn apply(&self, template: &str, port: &SupervisorPort, ip: Ipv4Addr) -> Result<(), FlowError> {
        let flows = self.render(template, port, ip);
        run("ovs-ofctl", &[TIMEOUT_ARG, "--bundle", "add-flows", &self.bridge, "-"], &flows).await.map(drop)
    }

    fn render(&self, template: &str, port: &SupervisorPort, ip: Ipv4Addr) -> String {
        let per_flow = [
            ("supervisor_port", port.name.clone()),
            ("supervisor_mac", port.mac.clone()),
            ("management_ip", port.management.to_string()),
            ("ip", ip.to_string()),
            ("cookie", format!("{:#x}", COOKIE_PREFIX | u64::from(u32::from(ip)))),
        ];
        let substitute = |text: String, (name, value): &(&str, String)| text.replace(&format!("{{{name}}}"), value);
        self.values.iter().chain(&per_flow).fold(template.to_owned(), substitute)
    }
}

/// How `ovs-vsctl` finds a bridge that was named: its database is beside its management socket. Both are words for a shell.
fn vsctl_args(bridge: &str) -> (String, String) {
    match bridge.rsplit_once('/') {
        Some((dir, socket)) => {
            (shell_quote(&format!("--db=unix:{dir}/db.sock")), shell_quote(socket.trim_end_matches(".mgmt")))
        }
        None => (String::new(), shell_quote(bridge)),
    }
}

/// One word for a shell, whatever is in it.
fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn require_ipv4(ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
    match ip {
        IpAddr::V4(ip) => Ok(ip),
        IpAddr::V6(_) => Err(FlowError::NotIpv4(ip)),
    }
}

/// Whose flow a line of `dump-flows` is.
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
            values,
            closing: Mutex::default(),
            flows_lost: tokio::sync::watch::Sender::new(()),
        }
    }

    #[test]
    fn renders_templates_with_cookies() {
        let ip = Ipv4Addr::new(10, 64, 3, 21);
        for template in [NODE_FLOWS, SUPERVISOR_FLOWS, STARTING_FLOWS, READY_FLOWS, DRAINING_FLOWS, REMOVE_FLOWS] {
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
            assert!(matches!(flows.check_workload_ip(reserved.into()), Err(FlowError::ReservedAddress(ip)) if ip == reserved));
        }
        assert!(flows.check_workload_ip(Ipv4Addr::new(10, 64, 3, 21).into()).is_ok());
    }

    #[test]
    fn ignores_foreign_flows() {
        assert_eq!(flow_address(" cookie=0x0, priority=0 actions=NORMAL"), None);
        assert_eq!(flow_address(" cookie=0x6e6f76610a400315, table=1, priority=200"), Some(Ipv4Addr::new(10, 64, 3, 21)));
        assert!(require_ipv4("fd00::1".parse().expect("an address")).is_err());
    }
}
