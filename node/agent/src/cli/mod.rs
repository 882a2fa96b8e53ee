//! The command line.

mod microvm;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use nova_proto::link;

use crate::children::ChildOptions;
use crate::conform::ConformOptions;
use crate::controller::ControllerOptions;
use crate::dedicated::DedicatedInstance;
use crate::guest::KataOptions;
use crate::net::flows::SwitchOptions;
use crate::supervisors::SupervisorOptions;
pub use microvm::VmOptions;

/// A reference node agent: serves endpoints to nova-supervisor, and starts and stops the guests behind them.
#[derive(Debug, Parser)]
#[command(name = "nova-agent", version)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Sub-commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the agent until SIGTERM or `nova-agent stop`.
    Run(Box<RunOptions>),
    /// Show pods and supervisors.
    Status {
        /// One JSON object.
        #[arg(long)]
        json: bool,
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Wait until all pods, or one, are in a phase; exit 1 when they are not there in time.
    Wait {
        /// The phase: `pending`, `running`, `stopped`, ...
        phase: String,
        /// One pod.
        #[arg(long)]
        pod: Option<String>,
        /// Seconds.
        #[arg(long, default_value_t = 120)]
        timeout: u64,
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain a pod and stop its guest; returns when that is done.
    Drain {
        /// The pod.
        pod_uid: String,
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain a pod and start its guest anew, one generation higher.
    Restart {
        /// The pod.
        pod_uid: String,
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Say which sandbox of Kata Containers a pod has; returns when its containers may start. If it fails, destroy the sandbox.
    Sandbox {
        /// The pod.
        pod_uid: String,
        /// Id that the container runtime has given the sandbox.
        sandbox: String,
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain everything and end the agent.
    Stop {
        /// Which agent.
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Check a placements file and print every mistake.
    Check {
        /// The file.
        placements: PathBuf,
    },
    /// Play the supervisor for a node agent, this one or another, and say which rules it keeps. Place, restart and remove pods meanwhile.
    Conform(ConformOptions),
    /// Serve a hybrid socket for a process guest.
    Mux {
        /// The hybrid socket in the pod's folder.
        #[arg(long)]
        socket: PathBuf,
        /// Folder of the guest's ends.
        #[arg(long)]
        guest: PathBuf,
        /// Ports that the guest may dial: one for each instance of the supervisor.
        #[arg(long, default_values_t = [link::HOST_PORT, link::HOST_PORT + 1])]
        host_port: Vec<u32>,
    },
    /// Used by the agent itself, to end what runs as a user that it gives to somebody else.
    #[command(hide = true)]
    Vacate {
        /// The user.
        user: u32,
    },
    /// Used by the agent itself for its children.
    #[command(hide = true)]
    Launch {
        /// Description of the child.
        launch: String,
    },
}

/// Which agent to talk to.
#[derive(Debug, Args)]
pub struct AgentDir {
    /// Run dir of the agent.
    #[arg(long, default_value = "/run/nova-agent")]
    pub run_dir: PathBuf,
}

/// Kinds of guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GuestKind {
    /// QEMU.
    Microvm,
    /// Processes in namespaces, behind the emulated muxer.
    Process,
    /// Machines of Kata Containers, which the container runtime starts; see `nova-agent sandbox`.
    Kata,
    /// Start nothing; `<run dir>/pods/<pod>/guest.json` tells somebody else what to play.
    None,
}

/// Who adds routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RouteMode {
    /// The supervisor's helper.
    Managed,
    /// This agent.
    External,
}

/// Options of `run`.
#[derive(Debug, Clone, Args)]
pub struct RunOptions {
    /// YAML file of placements; followed while the agent runs.
    #[arg(long, required_unless_present = "controller")]
    pub placements: Option<PathBuf>,
    /// Socket for supervisors; its folder must not be writable by others.
    #[arg(long)]
    pub control_socket: PathBuf,
    /// Folder of the pods' hybrid sockets, shared with the supervisor.
    #[arg(long)]
    pub guest_root: PathBuf,
    /// Folder of our own: operator's socket, logs, images.
    #[arg(long, default_value = "/run/nova-agent")]
    pub run_dir: PathBuf,
    /// Folder that process guests may not see, as they see none of the ones above. May be repeated.
    #[arg(long)]
    pub hide: Vec<PathBuf>,
    /// What guests are.
    #[arg(long, value_enum, default_value = "microvm")]
    pub guests: GuestKind,
    /// Folder where this node's CSI driver for sockets has those of the pods, such as /run/aether/uds; without it no container is called on
    /// its Unix socket.
    #[arg(long, value_name = "DIR")]
    pub uds_root: Option<PathBuf>,
    /// Folder with nova-init, nova-relay, nova-shim and nova-lab.
    #[arg(long)]
    pub guest_bin_dir: Option<PathBuf>,
    /// Configuration of this node's syscall supervisor, which then decides the syscalls of apps: only workloads start whose image has a
    /// signed profile there, or any if the node records. Its endpoints file is written by this agent.
    #[arg(long, value_name = "FILE")]
    pub syscalls: Option<PathBuf>,
    /// Lets workloads without an image digest start too, without control of their syscalls.
    #[arg(long, requires = "syscalls")]
    pub syscalls_optional: bool,
    /// Uids of supervisors, beside our own. May be repeated.
    #[arg(long)]
    pub supervisor_uid: Vec<u32>,
    /// Group of the supervisor: gets the control socket and the pods' folders.
    #[arg(long)]
    pub supervisor_gid: Option<u32>,
    /// The supervisor of one workload: the user and group that it runs as, and the socket where it gets its endpoints, SVIDs and
    /// credentials. May be repeated.
    #[arg(long, value_name = "WORKLOAD=UID:GID:SOCKET")]
    pub dedicated: Vec<DedicatedInstance>,
    /// Admin socket of SPIRE's agent: where the SVIDs of dedicated pods come from.
    #[arg(long)]
    pub spire_socket: Option<PathBuf>,
    /// Folder with credentials of dedicated pods: `<tenant>/<workload>/<name>`.
    #[arg(long)]
    pub credentials_dir: Option<PathBuf>,
    /// Name of this node: placements for other nodes are left alone.
    #[arg(long)]
    pub node: Option<String>,
    /// Port that guests dial, one per slot of the supervisor. May be repeated.
    #[arg(long, default_values_t = [link::HOST_PORT])]
    pub host_port: Vec<u32>,
    /// Port that the relay listens on.
    #[arg(long, default_value_t = link::GUEST_PORT)]
    pub guest_port: u32,
    /// Who adds the local routes of the workloads' addresses: as `routes` in the supervisor's configuration.
    #[arg(long, value_enum, default_value = "managed")]
    pub routes: RouteMode,
    /// Network namespace of the supervisor for `--routes external` and `--ovs-bridge`, like /run/netns/node; ours without it.
    #[arg(long)]
    pub supervisor_netns: Option<PathBuf>,
    /// Milliseconds that an address rests after a pod.
    #[arg(long, default_value_t = 5000)]
    pub ip_cooldown_ms: u64,
    /// Milliseconds beyond a pod's drain time that we wait for the supervisor's word.
    #[arg(long, default_value_t = 2000)]
    pub drain_margin_ms: u64,
    /// Guests and supervisors as processes.
    #[command(flatten)]
    pub children: ChildOptions,
    /// Supervisors that we start.
    #[command(flatten)]
    pub supervisors: SupervisorOptions,
    /// Who places pods, if no file does.
    #[command(flatten)]
    pub controller_options: ControllerOptions,
    /// Pods of Kata Containers.
    #[command(flatten)]
    pub kata: KataOptions,
    /// Open vSwitch.
    #[command(flatten)]
    pub switch: SwitchOptions,
    /// microVMs.
    #[command(flatten)]
    pub microvm: VmOptions,
}

impl RunOptions {
    /// Guests and their helpers live in other folders than we do.
    ///
    /// # Errors
    /// When the working folder is gone.
    pub fn make_absolute(&mut self) -> std::io::Result<()> {
        let paths = [&mut self.control_socket, &mut self.guest_root, &mut self.run_dir];
        let optional = [&mut self.placements, &mut self.guest_bin_dir, &mut self.syscalls, &mut self.uds_root]
            .into_iter()
            .flatten();
        for path in paths.into_iter().chain(optional).chain(&mut self.hide) {
            *path = std::path::absolute(&*path)?;
        }
        self.supervisors.make_absolute()
    }
}
