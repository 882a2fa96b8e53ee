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
pub use network::OwnNetwork;
use way::{Way, run};

const NODE: &str = include_str!("../../../../../deploy/ovs/node.flows");
const SUPERVISOR: &str = include_str!("../../../../../deploy/ovs/supervisor.flows");
const STARTING: &str = include_str!("../../../../../deploy/ovs/starting.flows");
const READY: &str = include_str!("../../../../../deploy/ovs/ready.flows");
const DRAINING: &str = include_str!("../../../../../deploy/ovs/draining.flows");
const GONE: &str = include_str!("../../../../../deploy/ovs/gone.flows");

/// Upper half of our cookies; the lower half is the address. That of the node's own flows is 0.0.0.0.
const OURS: u64 = 0x6e6f_7661 << 32;
/// Where the switch remembers connections of workloads: apart from what others on the bridge let it remember.
const ZONE: &str = "28271";
/// Seconds that the switch gets for an answer.
const PATIENCE: &str = "--timeout=10";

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
pub enum Passage {
    /// Replies to what its app called.
    Replies,
    /// Everybody.
    Everybody,
    /// Connections that are open, and replies.
    OpenConnections,
}

impl Passage {
    /// What the history says of it.
    #[must_use]
    pub fn step(self) -> Step {
        match self {
            Self::Replies => Step::FlowsAdded,
            Self::Everybody => Step::FlowsOpened,
            Self::OpenConnections => Step::FlowsLimited,
        }
    }

    fn template(self) -> &'static str {
        match self {
            Self::Replies => STARTING,
            Self::Everybody => READY,
            Self::OpenConnections => DRAINING,
        }
    }
}

/// A port of the bridge to a supervisor, and what is behind it.
#[derive(Debug)]
struct Port {
    name: String,
    mac: String,
    management: Ipv4Addr,
}

/// Why the switch does not have the flows that it should have.
#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    /// A program is missing or ended early.
    #[error("cannot run {0}: install openvswitch-switch, iproute2, util-linux and ethtool")]
    Program(&'static str, #[source] io::Error),
    /// A program failed.
    #[error("{0} says: {1}; see that ovs-vswitchd runs and that bridge and ports are named as in the options --ovs-*")]
    Refused(&'static str, String),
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
    Supervisors(Ipv4Addr),
}

/// The bridge, and what is the same in all of its flows.
#[derive(Debug)]
pub struct Flows {
    bridge: String,
    /// The port to the supervisors that workloads share.
    shared: Port,
    /// Placeholders of the templates that have one value on this node.
    values: Vec<(&'static str, String)>,
    /// Networks that are being removed, or could not be.
    closing: Mutex<BTreeSet<OwnNetwork>>,
    /// Told when the switch has lost the flows of pods.
    lost: tokio::sync::watch::Sender<()>,
}

impl Flows {
    /// Adds the node's own flows and removes those of others than `kept`, pods that are placed and dedicated supervisors that go on, if a
    /// bridge is named at all. `namespace` is the shared supervisor's, as in `/run/netns`; ours without it.
    ///
    /// # Errors
    /// When that namespace has no gateway yet, or the switch refuses.
    pub async fn open(
        options: &SwitchOptions,
        namespace: Option<&Path>,
        kept: &BTreeSet<IpAddr>,
    ) -> Result<Option<Self>, FlowError> {
        let (Some(bridge), Some(gateway_mac), Some(resolver)) =
            (&options.bridge, &options.gateway_mac, options.resolver)
        else {
            return Ok(None);
        };
        let way = Way::find(namespace, resolver).await?;
        let shared = Port { name: options.supervisor_port.clone(), mac: way.mac, management: way.source };
        let (database, name) = database(bridge);
        let values = vec![
            ("vpc_port", options.vpc_port.clone()),
            ("gateway_ip", way.gateway.to_string()),
            ("gateway_mac", gateway_mac.clone()),
            ("resolver_ip", resolver.to_string()),
            ("zone", ZONE.to_owned()),
            ("mtu", way.mtu.to_string()),
            ("database", database),
            ("bridge", name),
        ];
        let (closing, lost) = (Mutex::default(), tokio::sync::watch::Sender::new(()));
        let flows = Self { bridge: bridge.clone(), shared, values, closing, lost };
        for network in flows.networks().await {
            if !kept.contains(&IpAddr::from(network.0)) {
                flows.close_network(network).await?;
            }
        }
        // First: an agent of an earlier version has them among the node's, which are replaced then.
        flows.apply(SUPERVISOR, &flows.shared, flows.shared.management).await?;
        flows.apply(NODE, &flows.shared, Ipv4Addr::UNSPECIFIED).await?;
        for ip in flows.owners().await? {
            if !ip.is_unspecified() && ip != flows.shared.management && !kept.contains(&IpAddr::from(ip)) {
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
    pub async fn let_in(&self, ip: IpAddr, own: Option<OwnNetwork>, passage: Passage) -> Result<(), FlowError> {
        let own = own.map(OwnNetwork::port);
        self.apply(passage.template(), own.as_ref().unwrap_or(&self.shared), self.of_workload(ip)?).await
    }

    /// Removes all flows of `ip`, and what the switch remembers of its connections: no reply to this workload gets to the next one.
    ///
    /// # Errors
    /// When the switch refuses.
    pub async fn remove(&self, ip: IpAddr) -> Result<(), FlowError> {
        let ip = self.of_workload(ip)?;
        self.apply(GONE, &self.shared, ip).await?;
        let zone = format!("zone={ZONE}");
        for from_or_to in [format!("ct_nw_src={ip}"), format!("ct_nw_dst={ip}")] {
            run("ovs-ofctl", &[PATIENCE, "ct-flush", &self.bridge, &zone, &from_or_to], "").await?;
        }
        Ok(())
    }

    /// `ip`, unless it is a supervisor's or the node's: without the flows that such a cookie names, a port is open to everything.
    fn of_workload(&self, ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
        let ip = v4(ip)?;
        let is_taken = ip.is_unspecified() || ip == self.shared.management || OwnNetwork(ip).namespace().exists();
        if is_taken { Err(FlowError::Supervisors(ip)) } else { Ok(ip) }
    }

    /// The addresses that have flows of ours.
    async fn owners(&self) -> Result<BTreeSet<Ipv4Addr>, FlowError> {
        let ours = format!("cookie={OURS:#x}/0xffffffff00000000");
        let dump = run("ovs-ofctl", &[PATIENCE, "--no-stats", "dump-flows", &self.bridge, &ours], "").await?;
        Ok(dump.lines().filter_map(owner).collect())
    }

    async fn apply(&self, template: &str, port: &Port, ip: Ipv4Addr) -> Result<(), FlowError> {
        let flows = self.fill(template, port, ip);
        run("ovs-ofctl", &[PATIENCE, "--bundle", "add-flows", &self.bridge, "-"], &flows).await.map(drop)
    }

    fn fill(&self, template: &str, port: &Port, ip: Ipv4Addr) -> String {
        let own = [
            ("supervisor_port", port.name.clone()),
            ("supervisor_mac", port.mac.clone()),
            ("management_ip", port.management.to_string()),
            ("ip", ip.to_string()),
            ("cookie", format!("{:#x}", OURS | u64::from(u32::from(ip)))),
        ];
        let put = |text: String, (name, value): &(&str, String)| text.replace(&format!("{{{name}}}"), value);
        self.values.iter().chain(&own).fold(template.to_owned(), put)
    }
}

/// How `ovs-vsctl` finds a bridge that was named: its database is beside its management socket. Both are words for a shell.
fn database(bridge: &str) -> (String, String) {
    match bridge.rsplit_once('/') {
        Some((folder, socket)) => {
            (quoted(&format!("--db=unix:{folder}/db.sock")), quoted(socket.trim_end_matches(".mgmt")))
        }
        None => (String::new(), quoted(bridge)),
    }
}

/// One word for a shell, whatever is in it.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn v4(ip: IpAddr) -> Result<Ipv4Addr, FlowError> {
    match ip {
        IpAddr::V4(ip) => Ok(ip),
        IpAddr::V6(_) => Err(FlowError::NotIpv4(ip)),
    }
}

/// Whose flow a line of `dump-flows` is.
fn owner(line: &str) -> Option<Ipv4Addr> {
    let (_, cookie) = line.split_once("cookie=0x")?;
    let cookie = u64::from_str_radix(cookie.split(',').next()?, 16).ok()?;
    u32::try_from(cookie ^ OURS).ok().map(Ipv4Addr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn flows() -> Flows {
        let names = ["vpc_port", "gateway_ip", "gateway_mac", "resolver_ip", "zone", "mtu", "database", "bridge"];
        let values = names.map(|name| (name, name.to_uppercase())).to_vec();
        Flows {
            bridge: "br-wl".into(),
            shared: OwnNetwork(Ipv4Addr::LOCALHOST).port(),
            values,
            closing: Mutex::default(),
            lost: tokio::sync::watch::Sender::new(()),
        }
    }

    #[test]
    fn no_placeholder_of_a_template_is_left_and_each_flow_names_its_owner() {
        let ip = Ipv4Addr::new(10, 64, 3, 21);
        for template in [NODE, SUPERVISOR, STARTING, READY, DRAINING, GONE] {
            let text = flows().fill(template, &flows().shared, ip);
            assert!(!text.contains(['{', '}']), "{text}");
            let mut added = text.lines().filter(|line| line.starts_with("add "));
            assert!(added.all(|line| owner(line) == Some(ip)), "{text}");
        }
    }

    #[test]
    fn a_bridge_is_named_as_for_other_programs_or_by_its_socket() {
        assert_eq!(database("br-wl"), (String::new(), "'br-wl'".to_owned()));
        assert_eq!(database("/a b/br-wl.mgmt"), ("'--db=unix:/a b/db.sock'".to_owned(), "'br-wl'".to_owned()));
        assert_eq!(quoted("it's; $(true)"), r"'it'\''s; $(true)'");
    }

    #[test]
    fn no_workload_takes_the_flows_of_a_supervisor_away() {
        let flows = flows();
        for taken in [flows.shared.management, Ipv4Addr::UNSPECIFIED] {
            assert!(matches!(flows.of_workload(taken.into()), Err(FlowError::Supervisors(ip)) if ip == taken));
        }
        assert!(flows.of_workload(Ipv4Addr::new(10, 64, 3, 21).into()).is_ok());
    }

    #[test]
    fn flows_of_others_are_nobodys() {
        assert_eq!(owner(" cookie=0x0, priority=0 actions=NORMAL"), None);
        assert_eq!(owner(" cookie=0x6e6f76610a400315, table=1, priority=200"), Some(Ipv4Addr::new(10, 64, 3, 21)));
        assert!(v4("fd00::1".parse().expect("an address")).is_err());
    }
}
