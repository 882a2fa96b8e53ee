//! Open vSwitch between node and world, as a node has it: the workload bridge with the supervisor's port and the one to the VPC.
//!
//! ```text
//! node up0 ---- sup            | br-wl | patch-vpc ---- node0 world, which plays the VPC's gateway and resolver
//!      up0 ---- nova-<address> |         (a dedicated supervisor, whose namespace nova-agent makes)
//! ```
//!
//! It runs in userspace and in a namespace of its own: neither the machine's kernel nor its own switch know of it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::mount::{MsFlags, mount};

use super::net::{DNS_IP, MANAGEMENT_IP, Network, SUBNET, ip};
use super::spawn::{NetNs, LabProcess, command, run};
use super::wait_for;

/// The gateway.
pub const GATEWAY_IP: &str = "10.64.99.1";
/// Its hardware address.
pub const GATEWAY_MAC: &str = "02:00:00:00:00:01";
/// The management address of the first dedicated supervisor.
pub const DEDICATED_IP: &str = "10.64.99.130";
/// Hardware address of the shared supervisor's interface.
pub const SUPERVISOR_MAC: &str = "02:00:00:00:00:02";
/// What the VPC sends everything for the node to. Nobody has it: the switch must put in the supervisor's.
const NODE_MAC: &str = "02:00:00:00:00:99";
const NODE_IP: &str = "10.64.99.254";
const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The running switch.
pub struct Switch {
    dir: PathBuf,
    _processes: [LabProcess; 3],
}

/// A flow as the switch tells it.
#[derive(Debug, Clone)]
pub struct Flow {
    /// Table, match and actions, as they can be added again.
    pub text: String,
    /// Packets that it took.
    pub packets: u64,
    /// Their bytes, from the Ethernet header on.
    pub bytes: u64,
}

impl Switch {
    /// Makes the network of a node with a switch in it.
    ///
    /// # Errors
    /// When a program or the kernel refuses.
    pub fn create(run_dir: &Path, log_dir: &Path) -> anyhow::Result<(Self, Network)> {
        let (holder, net) = LabProcess::create_netns("switch", log_dir)?;
        let mut network = Network::create_with(log_dir, |node, world| create_links(net, node, world))?;
        let dir = run_dir.join("switch");
        std::fs::create_dir(&dir)?;
        let (database, daemon) = start_daemons(&dir, net, log_dir)?;
        let switch = Self { dir, _processes: [holder, database, daemon] };
        configure_vpc_routing(&network)?;
        // There the agent keeps network namespaces, which are none of the machine's.
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), "/run", Some("tmpfs"), flags, Some("mode=0755")).context("a /run of our own")?;
        network.agent = net;
        network.agent_options = switch.agent_options(network.node, run_dir);
        Ok((switch, network))
    }

    /// What the node agent must be told.
    fn agent_options(&self, node: NetNs, run_dir: &Path) -> Vec<String> {
        let options = [
            ("--ovs-bridge", self.bridge_socket()),
            ("--ovs-gateway-mac", GATEWAY_MAC.to_owned()),
            ("--ovs-resolver", DNS_IP.to_owned()),
            ("--ovs-dedicated-ip", DEDICATED_IP.to_owned()),
            ("--supervisor-netns", format!("/proc/{}/ns/net", node.0)),
            // The shared one's has all that the template must have.
            ("--dedicated-config", run_dir.join("node/supervisor.toml").display().to_string()),
            ("--dedicated-dir", run_dir.join("dedicated").display().to_string()),
        ];
        options.into_iter().flat_map(|(option, value)| [option.to_owned(), value]).collect()
    }

    fn bridge_socket(&self) -> String {
        self.dir.join("br-wl.mgmt").display().to_string()
    }

    /// The flows whose text has all of `parts`, read back from the switch.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn flows(&self, parts: &[&str]) -> anyhow::Result<Vec<Flow>> {
        let dump = self.ofctl(&["--names", "dump-flows"], None)?;
        let flows = dump.lines().filter(|line| line.contains("cookie=")).map(parse_flow);
        let has_all = |flow: &Flow| parts.iter().all(|part| flow.text.contains(part));
        flows.filter(|flow| flow.as_ref().map_or(true, has_all)).collect()
    }

    /// The one flow whose text has all of `parts`.
    ///
    /// # Errors
    /// When there is none, or more than one.
    pub fn flow(&self, parts: &[&str]) -> anyhow::Result<Flow> {
        match <[Flow; 1]>::try_from(self.flows(parts)?) {
            Ok([flow]) => Ok(flow),
            Err(flows) => bail!("{} flows instead of one have {parts:?}", flows.len()),
        }
    }

    /// Adds a flow.
    ///
    /// # Errors
    /// When the switch refuses.
    pub fn add_flow(&self, flow: &str) -> anyhow::Result<()> {
        self.ofctl(&["add-flow"], Some(flow)).map(drop)
    }

    /// Removes exactly this flow.
    ///
    /// # Errors
    /// When the switch refuses.
    pub fn remove_flow(&self, flow: &str) -> anyhow::Result<()> {
        let flow_match = flow.split(" actions=").next().unwrap_or(flow);
        // A flow is named by what it matches, not by its cookie.
        let flow_match = flow_match.split_once(", ").filter(|_| flow_match.contains("cookie=")).map_or(flow_match, |(_, rest)| rest);
        self.ofctl(&["--strict", "del-flows"], Some(flow_match)).map(drop)
    }

    /// Takes all flows away, as a crash of the switch does.
    ///
    /// # Errors
    /// When the switch refuses.
    pub fn reset_flows(&self) -> anyhow::Result<()> {
        self.ofctl(&["del-flows"], None)?;
        self.add_flow("priority=0,actions=NORMAL")
    }

    /// Does something while `flow` is not there: what an attack is like without it.
    ///
    /// # Errors
    /// As what is done, and when the switch refuses.
    pub fn without_flow<T>(&self, flow: &Flow, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.remove_flow(&flow.text)?;
        let result = action();
        self.add_flow(&flow.text)?;
        result
    }

    /// Does something while nobody can change the switch's flows.
    ///
    /// # Errors
    /// As what is done.
    pub fn while_unreachable<T>(&self, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (bridge, hidden) = (self.bridge_socket(), self.dir.join("away"));
        std::fs::rename(&bridge, &hidden)?;
        let result = action();
        std::fs::rename(&hidden, &bridge)?;
        result
    }

    /// The ports that its database has, each in a line.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn ports(&self) -> anyhow::Result<String> {
        self.vsctl(&["list-ports", "br-wl"])
    }

    /// Leaves a port without an interface in its database, as a restart of the machine does.
    ///
    /// # Errors
    /// When it does not answer.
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
        command.arg("--timeout=60").args(args).arg(self.bridge_socket()).args(flow);
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }
}

/// ` cookie=0x1, duration=1.2s, table=0, n_packets=3, n_bytes=126, idle_age=1, priority=10,in_port=sup actions=drop`
fn parse_flow(line: &str) -> anyhow::Result<Flow> {
    let counter = |name: &str| {
        let (_, rest) = line.split_once(name).with_context(|| format!("no {name} in {line}"))?;
        anyhow::Ok(rest.split(',').next().unwrap_or_default().parse::<u64>()?)
    };
    let is_static =
        |part: &&str| !["duration=", "n_packets=", "n_bytes=", "idle_age="].iter().any(|name| part.starts_with(name));
    // Names with a hyphen come in quotes, which nobody needs.
    let text = line.trim().split(", ").filter(is_static).collect::<Vec<_>>().join(", ").replace('"', "");
    Ok(Flow { text, packets: counter("n_packets=")?, bytes: counter("n_bytes=")? })
}

/// The two links. Without offloads: in userspace nobody else makes checksums and small packets.
fn create_links(switch: NetNs, node: NetNs, world: NetNs) -> anyhow::Result<()> {
    for (net, link, mac, port) in [(node, "up0", SUPERVISOR_MAC, "sup"), (world, "node0", GATEWAY_MAC, "patch-vpc")] {
        ip(net, &format!("link add {link} address {mac} type veth peer name {port} netns {}", switch.0))?;
        run(&mut command(net, ["/usr/sbin/ethtool", "-K", link, "tx", "off"])?)?;
        ip(switch, &format!("link set {port} up"))?;
    }
    Ok(())
}

fn start_daemons(dir: &Path, net: NetNs, log_dir: &Path) -> anyhow::Result<(LabProcess, LabProcess)> {
    let (database, socket) = (dir.join("conf.db").display().to_string(), dir.join("db.sock"));
    let (remote, dir) = (format!("unix:{}", socket.display()), format!("OVS_RUNDIR={}", dir.display()));
    run(Command::new("ovsdb-tool").args(["create", &database, SCHEMA]))?;
    let listen = format!("--remote=p{remote}");
    let argv = ["env", &dir, "/usr/sbin/ovsdb-server", "--no-chdir", &listen, &database];
    let mut server = LabProcess::start("ovsdb-server", net, log_dir, argv)?;
    wait_for("the switch's database", STARTUP_TIMEOUT, || {
        server.check_alive()?;
        if socket.exists() { Ok(()) } else { bail!("not there yet") }
    })?;
    let vsctl = |args: &[&str]| {
        let mut command = Command::new("ovs-vsctl");
        run(command.args(["--timeout=60", &format!("--db={remote}")]).args(args))
    };
    vsctl(&["--no-wait", "init"])?;
    // Never the datapath of the machine's kernel.
    let argv = ["env", &dir, "/usr/sbin/ovs-vswitchd", "--disable-system", &remote];
    let daemon = LabProcess::start("ovs-vswitchd", net, log_dir, argv)?;
    vsctl(&["add-br", "br-wl", "--", "set", "bridge", "br-wl", "datapath_type=netdev"])?;
    vsctl(&["add-port", "br-wl", "sup", "--", "add-port", "br-wl", "patch-vpc"])?;
    Ok((server, daemon))
}

/// The node has one address and a gateway, and the VPC sends everything for the node to one hardware address.
fn configure_vpc_routing(network: &Network) -> anyhow::Result<()> {
    let (node, world) = (network.node, network.world);
    ip(node, &format!("addr del {MANAGEMENT_IP}/24 dev up0"))?;
    ip(node, &format!("addr add {MANAGEMENT_IP}/32 dev up0"))?;
    ip(node, &format!("route replace {GATEWAY_IP} dev up0"))?;
    ip(node, &format!("route replace default via {GATEWAY_IP}"))?;
    for address in [MANAGEMENT_IP, DEDICATED_IP, NODE_IP] {
        ip(world, &format!("neigh replace {address} lladdr {NODE_MAC} dev node0 nud permanent"))?;
    }
    ip(world, &format!("route replace {SUBNET} via {NODE_IP} dev node0"))
}
