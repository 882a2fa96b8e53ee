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

use super::net::{DNS, MANAGEMENT, Network, SUBNET, ip};
use super::spawn::{Net, Proc, command, run};
use super::wait_for;

/// The gateway.
pub const GATEWAY: &str = "10.64.99.1";
/// Its hardware address.
pub const GATEWAY_MAC: &str = "02:00:00:00:00:01";
/// The management address of the first dedicated supervisor.
pub const DEDICATED: &str = "10.64.99.130";
/// Hardware address of the shared supervisor's interface.
pub const SUPERVISOR_MAC: &str = "02:00:00:00:00:02";
/// What the VPC sends everything for the node to. Nobody has it: the switch must put in the supervisor's.
const NODE_MAC: &str = "02:00:00:00:00:99";
const NODE: &str = "10.64.99.254";
const SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";
const PROMPT: Duration = Duration::from_secs(60);

/// The running switch.
pub struct Switch {
    dir: PathBuf,
    _processes: [Proc; 3],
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
    pub fn make(run_dir: &Path, logs: &Path) -> anyhow::Result<(Self, Network)> {
        let (holder, net) = Proc::hold_net("switch", logs)?;
        let mut network = Network::make_with(logs, |node, world| connect(net, node, world))?;
        let dir = run_dir.join("switch");
        std::fs::create_dir(&dir)?;
        let (database, daemon) = start(&dir, net, logs)?;
        let switch = Self { dir, _processes: [holder, database, daemon] };
        lead_through(&network)?;
        // There the agent keeps network namespaces, which are none of the machine's.
        let safe = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), "/run", Some("tmpfs"), safe, Some("mode=0755")).context("a /run of our own")?;
        network.agent = net;
        network.agent_options = switch.agent_options(network.node, run_dir);
        Ok((switch, network))
    }

    /// What the node agent must be told.
    fn agent_options(&self, node: Net, run_dir: &Path) -> Vec<String> {
        let options = [
            ("--ovs-bridge", self.bridge()),
            ("--ovs-gateway-mac", GATEWAY_MAC.to_owned()),
            ("--ovs-resolver", DNS.to_owned()),
            ("--ovs-dedicated-ip", DEDICATED.to_owned()),
            ("--supervisor-netns", format!("/proc/{}/ns/net", node.0)),
            // The shared one's has all that the template must have.
            ("--dedicated-config", run_dir.join("node/supervisor.toml").display().to_string()),
            ("--dedicated-dir", run_dir.join("dedicated").display().to_string()),
        ];
        options.into_iter().flat_map(|(option, value)| [option.to_owned(), value]).collect()
    }

    fn bridge(&self) -> String {
        self.dir.join("br-wl.mgmt").display().to_string()
    }

    /// The flows whose text has all of `parts`, read back from the switch.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn flows(&self, parts: &[&str]) -> anyhow::Result<Vec<Flow>> {
        let dump = self.ofctl(&["--names", "dump-flows"], None)?;
        let flows = dump.lines().filter(|line| line.contains("cookie=")).map(parse);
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
    pub fn add(&self, flow: &str) -> anyhow::Result<()> {
        self.ofctl(&["add-flow"], Some(flow)).map(drop)
    }

    /// Removes exactly this flow.
    ///
    /// # Errors
    /// When the switch refuses.
    pub fn remove(&self, flow: &str) -> anyhow::Result<()> {
        let what = flow.split(" actions=").next().unwrap_or(flow);
        // A flow is named by what it matches, not by its cookie.
        let what = what.split_once(", ").filter(|_| what.contains("cookie=")).map_or(what, |(_, rest)| rest);
        self.ofctl(&["--strict", "del-flows"], Some(what)).map(drop)
    }

    /// Takes all flows away, as a crash of the switch does.
    ///
    /// # Errors
    /// When the switch refuses.
    pub fn forget(&self) -> anyhow::Result<()> {
        self.ofctl(&["del-flows"], None)?;
        self.add("priority=0,actions=NORMAL")
    }

    /// Does something while `flow` is not there: what an attack is like without it.
    ///
    /// # Errors
    /// As what is done, and when the switch refuses.
    pub fn without<T>(&self, flow: &Flow, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.remove(&flow.text)?;
        let result = action();
        self.add(&flow.text)?;
        result
    }

    /// Does something while nobody can change the switch's flows.
    ///
    /// # Errors
    /// As what is done.
    pub fn out_of_reach<T>(&self, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let (bridge, away) = (self.bridge(), self.dir.join("away"));
        std::fs::rename(&bridge, &away)?;
        let result = action();
        std::fs::rename(&away, &bridge)?;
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
    pub fn add_dead_port(&self, name: &str) -> anyhow::Result<()> {
        self.vsctl(&["add-port", "br-wl", name]).map(drop)
    }

    fn vsctl(&self, words: &[&str]) -> anyhow::Result<String> {
        let database = format!("--db=unix:{}", self.dir.join("db.sock").display());
        let output = run(Command::new("ovs-vsctl").args(["--timeout=60", &database]).args(words))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn ofctl(&self, words: &[&str], last: Option<&str>) -> anyhow::Result<String> {
        let mut command = Command::new("ovs-ofctl");
        command.arg("--timeout=60").args(words).arg(self.bridge()).args(last);
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }
}

/// ` cookie=0x1, duration=1.2s, table=0, n_packets=3, n_bytes=126, idle_age=1, priority=10,in_port=sup actions=drop`
fn parse(line: &str) -> anyhow::Result<Flow> {
    let number = |name: &str| {
        let (_, rest) = line.split_once(name).with_context(|| format!("no {name} in {line}"))?;
        anyhow::Ok(rest.split(',').next().unwrap_or_default().parse::<u64>()?)
    };
    let kept =
        |part: &&str| !["duration=", "n_packets=", "n_bytes=", "idle_age="].iter().any(|name| part.starts_with(name));
    // Names with a hyphen come in quotes, which nobody needs.
    let text = line.trim().split(", ").filter(kept).collect::<Vec<_>>().join(", ").replace('"', "");
    Ok(Flow { text, packets: number("n_packets=")?, bytes: number("n_bytes=")? })
}

/// The two links. Without offloads: in userspace nobody else makes checksums and small packets.
fn connect(switch: Net, node: Net, world: Net) -> anyhow::Result<()> {
    for (net, link, mac, port) in [(node, "up0", SUPERVISOR_MAC, "sup"), (world, "node0", GATEWAY_MAC, "patch-vpc")] {
        ip(net, &format!("link add {link} address {mac} type veth peer name {port} netns {}", switch.0))?;
        run(&mut command(net, ["/usr/sbin/ethtool", "-K", link, "tx", "off"])?)?;
        ip(switch, &format!("link set {port} up"))?;
    }
    Ok(())
}

fn start(dir: &Path, net: Net, logs: &Path) -> anyhow::Result<(Proc, Proc)> {
    let (database, socket) = (dir.join("conf.db").display().to_string(), dir.join("db.sock"));
    let (remote, folder) = (format!("unix:{}", socket.display()), format!("OVS_RUNDIR={}", dir.display()));
    run(Command::new("ovsdb-tool").args(["create", &database, SCHEMA]))?;
    let listen = format!("--remote=p{remote}");
    let argv = ["env", &folder, "/usr/sbin/ovsdb-server", "--no-chdir", &listen, &database];
    let mut server = Proc::start("ovsdb-server", net, logs, argv)?;
    wait_for("the switch's database", PROMPT, || {
        server.check()?;
        if socket.exists() { Ok(()) } else { bail!("not there yet") }
    })?;
    let vsctl = |words: &[&str]| {
        let mut command = Command::new("ovs-vsctl");
        run(command.args(["--timeout=60", &format!("--db={remote}")]).args(words))
    };
    vsctl(&["--no-wait", "init"])?;
    // Never the datapath of the machine's kernel.
    let argv = ["env", &folder, "/usr/sbin/ovs-vswitchd", "--disable-system", &remote];
    let daemon = Proc::start("ovs-vswitchd", net, logs, argv)?;
    vsctl(&["add-br", "br-wl", "--", "set", "bridge", "br-wl", "datapath_type=netdev"])?;
    vsctl(&["add-port", "br-wl", "sup", "--", "add-port", "br-wl", "patch-vpc"])?;
    Ok((server, daemon))
}

/// The node has one address and a gateway, and the VPC sends everything for the node to one hardware address.
fn lead_through(network: &Network) -> anyhow::Result<()> {
    let (node, world) = (network.node, network.world);
    ip(node, &format!("addr del {MANAGEMENT}/24 dev up0"))?;
    ip(node, &format!("addr add {MANAGEMENT}/32 dev up0"))?;
    ip(node, &format!("route replace {GATEWAY} dev up0"))?;
    ip(node, &format!("route replace default via {GATEWAY}"))?;
    for address in [MANAGEMENT, DEDICATED, NODE] {
        ip(world, &format!("neigh replace {address} lladdr {NODE_MAC} dev node0 nud permanent"))?;
    }
    ip(world, &format!("route replace {SUBNET} via {NODE} dev node0"))
}
