//! The lab network: the `node`, `world` and `outside` namespaces and their addresses.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use nova_programs::talk::{ScriptOutcome, Step};

use super::spawn::{LabProcess, NetNs, command, lab_command, run};

/// The subnet of workload addresses.
pub const SUBNET: &str = "10.64.3.0/26";
/// The node's own address. It is outside [`SUBNET`] because the supervisor does not manage routes that cover its own
/// address.
pub const MANAGEMENT_IP: &str = "10.64.99.2";
/// The metrics port of a supervisor's management address.
pub const METRICS_PORT: u16 = 9464;
/// Address of the DNS server.
pub const DNS_IP: &str = "10.64.99.53";
/// Address of the api.stripe.com stub.
pub const STRIPE_IP: &str = "10.64.99.80";
/// Address of the server-first TCP server.
pub const TCP_FIRST_IP: &str = "10.64.99.90";
/// Address of the external client.
pub const OUTSIDE_IP: &str = "10.64.98.10";

/// The lab's network namespaces, which are destroyed on drop.
pub struct Network {
    /// Namespace of the shared supervisors and their helpers.
    pub node: NetNs,
    /// Namespace of the node agent: the same as `node`, or that of the switch.
    pub agent: NetNs,
    /// Namespace of the DNS server and the upstreams, which also routes between the others.
    pub world: NetNs,
    /// Namespace of external clients.
    pub outside: NetNs,
    /// Extra node agent options that this network requires.
    pub agent_options: Vec<String>,
    /// Whether the supervisors serve metrics on [`METRICS_PORT`].
    pub serves_metrics: bool,
    _holders: Vec<LabProcess>,
}

impl Network {
    /// Creates the namespaces, links, addresses and routes.
    pub fn create(log_dir: &Path) -> anyhow::Result<Self> {
        Self::create_with(log_dir, |node, NetNs(world)| {
            ip(node, &format!("link add up0 type veth peer name node0 netns {world}"))
        })
    }

    /// Like [`Network::create`], but calls `connect` to link the node's `up0` to the world's `node0`.
    pub fn create_with(
        log_dir: &Path,
        connect: impl FnOnce(NetNs, NetNs) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let (node_holder, node) = LabProcess::create_netns("node", log_dir)?;
        let (world_holder, world) = LabProcess::create_netns("world", log_dir)?;
        let (outside_holder, outside) = LabProcess::create_netns("outside", log_dir)?;
        for net in [node, world, outside] {
            ip(net, "link set lo up")?;
        }

        let peer = world.0;
        connect(node, world)?;
        ip(outside, &format!("link add up0 type veth peer name out0 netns {peer}"))?;
        ip(node, &format!("addr add {MANAGEMENT_IP}/24 dev up0"))?;
        ip(node, "link set up0 up")?;

        for address in ["10.64.99.1", DNS_IP, STRIPE_IP, TCP_FIRST_IP] {
            ip(world, &format!("addr add {address}/24 dev node0"))?;
        }

        ip(world, "addr add 10.64.98.1/24 dev out0")?;
        ip(world, "link set node0 up")?;
        ip(world, "link set out0 up")?;
        ip(world, &format!("route add {SUBNET} dev node0"))?;
        ip(node, "route add default via 10.64.99.1")?;
        ip(outside, &format!("addr add {OUTSIDE_IP}/24 dev up0"))?;
        ip(outside, "link set up0 up")?;
        ip(outside, "route add default via 10.64.98.1")?;
        run(&mut command(world, ["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])?)?;

        // Allow ICMP sockets for the supervisor's group. A rootless run maps only GID 0, hence the fallback.
        let groups = "f=/proc/sys/net/ipv4/ping_group_range; echo 0 65535 > $f || echo 0 0 > $f";
        run(&mut command(node, ["sh", "-c", groups])?)?;
        let holders = vec![node_holder, world_holder, outside_holder];
        Ok(Self {
            node,
            agent: node,
            world,
            outside,
            agent_options: Vec::new(),
            serves_metrics: false,
            _holders: holders,
        })
    }

    /// Sets the link to the external clients up or down. Packets in flight are dropped silently.
    pub fn set_outside_link(&self, up: bool) -> anyhow::Result<()> {
        ip(self.world, if up { "link set out0 up" } else { "link set out0 down" })
    }

    /// Runs a scripted exchange from the `outside` namespace.
    pub fn run_script_from_outside(
        &self,
        to: SocketAddr,
        script: &[Step],
        timeout: Duration,
    ) -> anyhow::Result<ScriptOutcome> {
        let to = format!("tcp:{to}");
        let timeout = timeout.as_millis().to_string();
        let mut command = lab_command(self.outside, &["talk", "--to", &to, "--timeout-ms", &timeout])?;
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        serde_json::to_writer(child.stdin.take().context("stdin")?, script)?;
        Ok(serde_json::from_slice(&child.wait_with_output()?.stdout)?)
    }
}

/// Runs `ip` with space-separated arguments in `net`.
pub fn ip(net: NetNs, arguments: &str) -> anyhow::Result<()> {
    run(&mut command(net, ["ip"].into_iter().chain(arguments.split(' ')))?)?;
    Ok(())
}
