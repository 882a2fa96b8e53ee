//! Open vSwitch between the node and the world: the workload bridge, with a supervisor port and a port to the VPC.
//!
//! ```text
//! node up0 ---- sup            | br-wl | patch-vpc ---- node0 world (the VPC's gateway and
//! resolver)
//!      up0 ---- nova-<address> |         (a dedicated supervisor, in a namespace created by the
//!      node agent)
//! ```
//!
//! The switch uses the userspace datapath in its own namespace, so it does not affect the host's kernel datapath or any
//! switch on the host.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::mount::{MsFlags, mount};

use super::external::TCP_FIRST_PORT;
use super::net::{DNS_IP, MANAGEMENT_IP, Network, OUTSIDE_IP, SUBNET, TCP_FIRST_IP, ip};
use super::spawn::{LabProcess, NetNs, command, run, stdout};
use super::wait_for;

/// IP address of the VPC gateway.
pub const GATEWAY_IP: &str = "10.64.99.1";
/// MAC address of the VPC gateway.
pub const GATEWAY_MAC: &str = "02:00:00:00:00:01";
/// Management address of the first dedicated supervisor.
pub const DEDICATED_IP: &str = "10.64.99.130";
/// MAC address of the shared supervisor's interface.
pub const SUPERVISOR_MAC: &str = "02:00:00:00:00:02";
/// The port of a service at [`TCP_FIRST_IP`] that has no listener, so that a client can send from it.
pub const UNUSED_SERVICE_PORT: u16 = 8200;
/// The MAC address to which the VPC sends all traffic for the node. No interface has it, so the switch must rewrite it.
const NODE_MAC: &str = "02:00:00:00:00:99";
const NODE_IP: &str = "10.64.99.254";
const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A running Open vSwitch instance.
pub struct Switch {
    dir: PathBuf,
    _processes: [LabProcess; 3],
}

/// An OpenFlow entry, as reported by `ovs-ofctl dump-flows`.
#[derive(Debug, Clone)]
pub struct Flow {
    /// Table, match and actions, in a form that `add-flow` accepts.
    pub text: String,
    /// Number of packets matched.
    pub packets: u64,
    /// Number of bytes matched, including Ethernet headers.
    pub bytes: u64,
}

impl Switch {
    /// Starts the switch and creates a lab network that runs through it.
    pub fn create(run_dir: &Path, log_dir: &Path) -> anyhow::Result<(Self, Network)> {
        let (holder, net) = LabProcess::create_netns("switch", log_dir)?;
        let mut network = Network::create_with(log_dir, |node, world| create_links(net, node, world))?;
        let dir = run_dir.join("switch");
        std::fs::create_dir(&dir)?;
        let (database, daemon) = start_daemons(&dir, net, log_dir)?;
        let switch = Self { dir, _processes: [holder, database, daemon] };
        configure_vpc_routing(&network)?;

        // The agent keeps network namespaces under `/run`. Keep them apart from the host's.
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), "/run", Some("tmpfs"), flags, Some("mode=0755"))
            .context("failed to mount a private /run")?;
        network.agent = net;
        network.serves_metrics = true;
        network.agent_options = switch.agent_options(network.node, run_dir);
        Ok((switch, network))
    }

    /// Returns the node agent options for this switch.
    fn agent_options(&self, node: NetNs, run_dir: &Path) -> Vec<String> {
        let options = [
            ("--ovs-bridge", self.bridge_socket()),
            ("--ovs-gateway-mac", GATEWAY_MAC.to_owned()),
            ("--ovs-resolver", DNS_IP.to_owned()),
            ("--ovs-service", format!("{TCP_FIRST_IP}:{TCP_FIRST_PORT}")),
            ("--ovs-service", format!("{TCP_FIRST_IP}:{UNUSED_SERVICE_PORT}")),
            ("--ovs-scraper", OUTSIDE_IP.to_owned()),
            // Even this must not admit the node's workloads.
            ("--ovs-scraper", SUBNET.to_owned()),
            ("--ovs-dedicated-ip", DEDICATED_IP.to_owned()),
            ("--supervisor-netns", format!("/proc/{}/ns/net", node.0)),
            // The shared supervisor's configuration is also a valid template.
            ("--dedicated-config", run_dir.join("node/supervisor.toml").display().to_string()),
            ("--dedicated-dir", run_dir.join("dedicated").display().to_string()),
        ];
        options.into_iter().flat_map(|(option, value)| [option.to_owned(), value]).collect()
    }

    fn bridge_socket(&self) -> String {
        self.dir.join("br-wl.mgmt").display().to_string()
    }

    /// Returns the installed flows whose text contains all of `parts`.
    pub fn flows(&self, parts: &[&str]) -> anyhow::Result<Vec<Flow>> {
        let dump = self.ofctl(&["--names", "dump-flows"], None)?;
        let flows = dump.lines().filter(|line| line.contains("cookie=")).map(parse_flow);
        let has_all = |flow: &Flow| parts.iter().all(|part| flow.text.contains(part));
        flows.filter(|flow| flow.as_ref().map_or(true, has_all)).collect()
    }

    /// Returns the only flow whose text contains all of `parts`. Fails unless exactly one matches.
    pub fn flow(&self, parts: &[&str]) -> anyhow::Result<Flow> {
        match <[Flow; 1]>::try_from(self.flows(parts)?) {
            Ok([flow]) => Ok(flow),
            Err(flows) => bail!("expected one flow matching {parts:?}, found {}", flows.len()),
        }
    }

    pub fn add_flow(&self, flow: &str) -> anyhow::Result<()> {
        self.ofctl(&["add-flow"], Some(flow)).map(drop)
    }

    /// Removes exactly this flow.
    pub fn remove_flow(&self, flow: &str) -> anyhow::Result<()> {
        let flow_match = flow.split(" actions=").next().unwrap_or(flow);
        // Flows are deleted by match, so strip the cookie.
        let flow_match =
            flow_match.split_once(", ").filter(|_| flow_match.contains("cookie=")).map_or(flow_match, |(_, rest)| rest);
        self.ofctl(&["--strict", "del-flows"], Some(flow_match)).map(drop)
    }

    /// Resets the flow table to its default, simulating a switch crash.
    pub fn reset_flows(&self) -> anyhow::Result<()> {
        self.ofctl(&["del-flows"], None)?;
        self.add_flow("priority=0,actions=NORMAL")
    }

    /// Runs `action` with `flow` removed, to show that the flow is the one that blocks an attack.
    pub fn without_flow<T>(&self, flow: &Flow, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.remove_flow(&flow.text)?;
        let result = action();
        self.add_flow(&flow.text)?;
        result
    }

    /// Runs `action` while the bridge's management socket is unreachable.
    pub fn while_unreachable<T>(&self, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let bridge = self.bridge_socket();
        let hidden = self.dir.join("away");
        std::fs::rename(&bridge, &hidden)?;
        let result = action();
        std::fs::rename(&hidden, &bridge)?;
        result
    }

    /// Returns the bridge's ports, one per line.
    pub fn ports(&self) -> anyhow::Result<String> {
        self.vsctl(&["list-ports", "br-wl"])
    }

    /// Adds a port that has no interface, as left behind by a reboot.
    pub fn add_stale_port(&self, name: &str) -> anyhow::Result<()> {
        self.vsctl(&["add-port", "br-wl", name]).map(drop)
    }

    fn vsctl(&self, args: &[&str]) -> anyhow::Result<String> {
        let database = format!("--db=unix:{}", self.dir.join("db.sock").display());
        let output = run(Command::new("ovs-vsctl").args(["--timeout=60", &database]).args(args))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn ofctl(&self, args: &[&str], flow: Option<&str>) -> anyhow::Result<String> {
        let mut command = Command::new("ovs-ofctl");
        stdout(command.arg("--timeout=60").args(args).arg(self.bridge_socket()).args(flow))
    }
}

/// Parses a line of `dump-flows` output, such as:
///
/// ```text
/// cookie=0x1, duration=1.2s, table=0, n_packets=3, n_bytes=126, idle_age=1, priority=10,in_port=sup actions=drop
/// ```
fn parse_flow(line: &str) -> anyhow::Result<Flow> {
    let counter = |name: &str| {
        let (_, rest) = line.split_once(name).with_context(|| format!("no {name} in {line}"))?;
        anyhow::Ok(rest.split(',').next().unwrap_or_default().parse::<u64>()?)
    };

    let is_static =
        |part: &&str| !["duration=", "n_packets=", "n_bytes=", "idle_age="].iter().any(|name| part.starts_with(name));
    // Strip the quotes that `ovs-ofctl` puts around hyphenated names.
    let text = line.trim().split(", ").filter(is_static).collect::<Vec<_>>().join(", ").replace('"', "");
    Ok(Flow { text, packets: counter("n_packets=")?, bytes: counter("n_bytes=")? })
}

/// Creates both veth pairs. TX offload is disabled because the userspace datapath does no checksumming or segmentation.
fn create_links(switch: NetNs, node: NetNs, world: NetNs) -> anyhow::Result<()> {
    for (net, link, mac, port) in [(node, "up0", SUPERVISOR_MAC, "sup"), (world, "node0", GATEWAY_MAC, "patch-vpc")] {
        ip(net, &format!("link add {link} address {mac} type veth peer name {port} netns {}", switch.0))?;
        run(&mut command(net, ["/usr/sbin/ethtool", "-K", link, "tx", "off"])?)?;
        ip(switch, &format!("link set {port} up"))?;
    }
    Ok(())
}

fn start_daemons(dir: &Path, net: NetNs, log_dir: &Path) -> anyhow::Result<(LabProcess, LabProcess)> {
    let database = dir.join("conf.db").display().to_string();
    let socket = dir.join("db.sock");
    let remote = format!("unix:{}", socket.display());
    let dir = format!("OVS_RUNDIR={}", dir.display());
    run(Command::new("ovsdb-tool").args(["create", &database, SCHEMA]))?;

    let listen = format!("--remote=p{remote}");
    let argv = ["env", &dir, "/usr/sbin/ovsdb-server", "--no-chdir", &listen, &database];
    let mut server = LabProcess::start("ovsdb-server", net, log_dir, argv)?;
    wait_for("ovsdb-server", STARTUP_TIMEOUT, || {
        server.check_alive()?;
        if socket.exists() { Ok(()) } else { bail!("the database socket does not exist") }
    })?;

    let vsctl = |args: &[&str]| {
        let mut command = Command::new("ovs-vsctl");
        run(command.args(["--timeout=60", &format!("--db={remote}")]).args(args))
    };

    vsctl(&["--no-wait", "init"])?;

    // `--disable-system` keeps the daemon away from the host kernel's datapath.
    let argv = ["env", &dir, "/usr/sbin/ovs-vswitchd", "--disable-system", &remote];
    let daemon = LabProcess::start("ovs-vswitchd", net, log_dir, argv)?;
    vsctl(&["add-br", "br-wl", "--", "set", "bridge", "br-wl", "datapath_type=netdev"])?;
    vsctl(&["add-port", "br-wl", "sup", "--", "add-port", "br-wl", "patch-vpc"])?;
    Ok((server, daemon))
}

/// Gives the node a /32 address and a gateway, and makes the VPC send all traffic for the node to one MAC address.
fn configure_vpc_routing(network: &Network) -> anyhow::Result<()> {
    let node = network.node;
    let world = network.world;
    ip(node, &format!("addr del {MANAGEMENT_IP}/24 dev up0"))?;
    ip(node, &format!("addr add {MANAGEMENT_IP}/32 dev up0"))?;
    ip(node, &format!("route replace {GATEWAY_IP} dev up0"))?;
    ip(node, &format!("route replace default via {GATEWAY_IP}"))?;

    for address in [MANAGEMENT_IP, DEDICATED_IP, NODE_IP] {
        ip(world, &format!("neigh replace {address} lladdr {NODE_MAC} dev node0 nud permanent"))?;
    }

    ip(world, &format!("route replace {SUBNET} via {NODE_IP} dev node0"))
}
