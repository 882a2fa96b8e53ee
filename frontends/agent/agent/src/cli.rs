//! The options of the agent, and their command-line form.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use nova_proto::link;

pub use crate::children::ChildOptions;
use crate::commands::guest::GuestCommand;
use crate::commands::spire_proxy::SpireProxyOptions;
pub use crate::controller::ControllerOptions;
pub use crate::guest::{GuestMode, ImageOptions, KataOptions, VmOptions, VsockKind};
pub use crate::net::flows::SwitchOptions;
use crate::pods::Phase;
pub use crate::supervisors::SupervisorOptions;

const DEFAULT_RUN_DIR: &str = "/run/nova-agent";
const DEFAULT_IP_COOLDOWN_MS: u64 = 5000;
const DEFAULT_DRAIN_MARGIN_MS: u64 = 2000;

/// Node agent that runs guests and serves their endpoints to supervisors
#[derive(Debug, Parser)]
#[command(max_term_width = 80, name = "nova-agent", version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

/// Subcommands of `nova-agent`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the agent until SIGTERM or `nova-agent stop`
    Run(Box<RunOptions>),
    /// Show pods and supervisors
    Status {
        /// Print the status as a JSON object
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Wait for pods to reach a phase, exiting with 1 on timeout
    Wait {
        /// Phase to wait for
        phase: Phase,
        /// Wait for this pod only
        #[arg(long)]
        pod: Option<String>,
        /// Timeout in seconds
        #[arg(long, default_value_t = 120)]
        timeout: u64,
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain a pod and wait for its guest to stop
    Drain {
        /// UID of the pod
        pod_uid: String,
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain a pod and restart its guest with the next generation
    Restart {
        /// UID of the pod
        pod_uid: String,
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Register a pod's Kata Containers sandbox
    ///
    /// Returns once the pod's containers may start. If this command fails, destroy the sandbox.
    Sandbox {
        /// UID of the pod
        pod_uid: String,
        /// Sandbox ID assigned by the container runtime
        sandbox: String,
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Drain all pods and stop the agent
    Stop {
        #[command(flatten)]
        agent: AgentDir,
    },
    /// Validate a placements file and print all errors
    Check {
        /// Path of the placements file
        #[arg(long, value_name = "FILE")]
        placements: PathBuf,
    },
    /// Locate, configure or stop a guest of your own node agent
    #[command(subcommand)]
    Guest(GuestCommand),
    /// Give a dedicated supervisor the SVIDs of only its own pods
    ///
    /// Run it as root, and make it a SPIRE delegate. `nova-agent run` has this proxy built in.
    SpireProxy(SpireProxyOptions),
    /// Run the emulated hybrid vsock muxer for a process guest
    Mux {
        /// Hybrid vsock socket in the pod's directory
        #[arg(long)]
        socket: PathBuf,
        /// Directory of the guest-side sockets
        #[arg(long)]
        guest: PathBuf,
        /// Host ports that the guest may dial, one per supervisor instance
        #[arg(long, default_values_t = [link::HOST_PORT, link::HOST_PORT + 1])]
        host_port: Vec<u32>,
        /// Maximum connections in both directions
        #[arg(long, value_name = "NUMBER", default_value_t = 1023)]
        max_connections: usize,
    },
    /// Kill all processes of a user before its UID is reused (internal)
    #[command(hide = true)]
    Vacate {
        /// UID to vacate
        user: u32,
    },
    /// Hold a container's console and record its output (internal)
    #[command(hide = true)]
    Monitor {
        /// Path of the monitor's configuration
        config: PathBuf,
    },
    /// Run the QEMU of a Kata pod in a jail (internal)
    #[command(hide = true)]
    JailQemu {
        /// Kata's shim, whose version is checked
        shim: PathBuf,
        /// Kata's QEMU
        qemu: PathBuf,
        /// The arguments that the shim passes to QEMU
        #[arg(last = true)]
        args: Vec<String>,
    },
    /// Start a child process of the agent (internal)
    #[command(hide = true)]
    Launch {
        /// Serialized launch specification
        launch: String,
    },
}

/// Selects the agent to connect to.
#[derive(Debug, Args)]
pub struct AgentDir {
    /// Run directory of the agent
    #[arg(long, default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
}

/// The component that adds routes for workload addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RouteMode {
    /// The supervisor's route helper, if any routes are needed
    Managed,
    /// This agent
    External,
}

/// Options of `nova-agent run`.
#[derive(Debug, Clone, Args)]
pub struct RunOptions {
    /// YAML placements file, reloaded when it changes
    #[arg(long, required_unless_present = "controller")]
    pub placements: Option<PathBuf>,
    /// Workload table of all nodes [default: the placements file]
    ///
    /// Supervisors take its addresses for those of workloads, and resolve workloads by its ready rows instead of by
    /// DNS. It is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "node")]
    pub workloads: Option<PathBuf>,
    /// Socket for supervisors, in a directory not writable by others
    #[arg(long)]
    pub control_socket: PathBuf,
    /// Directory of the pods' hybrid sockets, shared with the supervisor
    #[arg(long)]
    pub guest_root: PathBuf,
    /// Directory for the admin socket, logs and initramfs files
    #[arg(long, default_value = DEFAULT_RUN_DIR)]
    pub run_dir: PathBuf,
    /// Directory to hide from process guests and host mounts (repeatable)
    ///
    /// The guest root, the run directory and the state directory are always hidden.
    #[arg(long)]
    pub hide: Vec<PathBuf>,
    /// Guest runtime
    #[arg(long, value_enum, default_value_t)]
    pub guests: GuestMode,
    /// Root directory of the Unix socket CSI driver
    ///
    /// For example, /run/aether/uds. If unset, containers cannot be reached through their Unix sockets.
    #[arg(long, value_name = "DIR")]
    pub uds_root: Option<PathBuf>,
    /// Directory containing nova-init, nova-relay and nova-shim
    ///
    /// Defaults to the agent's own directory.
    #[arg(long)]
    pub guest_bin_dir: Option<PathBuf>,
    /// Configuration file of the node's syscall supervisor
    ///
    /// Enables syscall supervision. A workload then starts only if its image has a signed profile, unless the node is
    /// in recording mode. The agent writes the syscall supervisor's endpoints file.
    #[arg(long, value_name = "FILE")]
    pub syscalls: Option<PathBuf>,
    /// Run workloads without an image digest, unsupervised
    #[arg(long, requires = "syscalls")]
    pub syscalls_optional: bool,
    /// Supervisor UID to accept besides the agent's own (repeatable)
    #[arg(long)]
    pub supervisor_uid: Vec<u32>,
    /// Group given access to the control socket and pod directories
    #[arg(long)]
    pub supervisor_gid: Option<u32>,
    /// SPIRE agent admin socket, used to fetch SVIDs for dedicated pods
    #[arg(long)]
    pub spire_socket: Option<PathBuf>,
    /// Name of this node; placements for other nodes are ignored
    #[arg(long)]
    pub node: Option<String>,
    /// Host port that guests dial, one per supervisor slot (repeatable)
    #[arg(long, default_values_t = [link::HOST_PORT])]
    pub host_port: Vec<u32>,
    /// Guest port that the relay listens on
    #[arg(long, default_value_t = link::GUEST_PORT)]
    pub guest_port: u32,
    /// Component that adds local routes for workload addresses
    ///
    /// Defaults to the `[routes] mode` of the first supervisor configuration, or to `managed` without one.
    #[arg(long, value_enum)]
    pub routes: Option<RouteMode>,
    /// Network namespace of the supervisor, such as /run/netns/node
    ///
    /// Used with `--routes external` and `--ovs-bridge`. Defaults to the agent's namespace.
    #[arg(long)]
    pub supervisor_netns: Option<PathBuf>,
    /// Delay before a released IP address is reused, in milliseconds
    #[arg(long, default_value_t = DEFAULT_IP_COOLDOWN_MS)]
    pub ip_cooldown_ms: u64,
    /// Extra wait for the supervisor after the drain time, in milliseconds
    #[arg(long, default_value_t = DEFAULT_DRAIN_MARGIN_MS)]
    pub drain_margin_ms: u64,
    /// Overrides the interval between checks of the node's components while all of them are available.
    #[arg(skip)]
    pub healthy_check_interval: Option<std::time::Duration>,
    /// The program that provides `launch`, `mux`, `monitor` and `vacate`. Defaults to the running one.
    #[arg(skip)]
    pub helper: Option<PathBuf>,
    #[command(flatten)]
    pub children: ChildOptions,
    #[command(flatten)]
    pub supervisors: SupervisorOptions,
    #[command(flatten)]
    pub controller_options: ControllerOptions,
    #[command(flatten)]
    pub images: ImageOptions,
    #[command(flatten)]
    pub kata: KataOptions,
    #[command(flatten)]
    pub switch: SwitchOptions,
    #[command(flatten)]
    pub microvm: VmOptions,
}

impl RunOptions {
    /// Returns the defaults of `nova-agent run`, without a source of placements, for [`crate::app::run_with`].
    pub fn new(control_socket: impl Into<PathBuf>, guest_root: impl Into<PathBuf>) -> Self {
        Self {
            placements: None,
            workloads: None,
            control_socket: control_socket.into(),
            guest_root: guest_root.into(),
            run_dir: DEFAULT_RUN_DIR.into(),
            hide: Vec::new(),
            guests: GuestMode::default(),
            uds_root: None,
            guest_bin_dir: None,
            syscalls: None,
            syscalls_optional: false,
            supervisor_uid: Vec::new(),
            supervisor_gid: None,
            spire_socket: None,
            node: None,
            host_port: vec![link::HOST_PORT],
            guest_port: link::GUEST_PORT,
            routes: None,
            supervisor_netns: None,
            ip_cooldown_ms: DEFAULT_IP_COOLDOWN_MS,
            drain_margin_ms: DEFAULT_DRAIN_MARGIN_MS,
            healthy_check_interval: None,
            helper: None,
            children: ChildOptions::default(),
            supervisors: SupervisorOptions::default(),
            controller_options: ControllerOptions::default(),
            images: ImageOptions::default(),
            kata: KataOptions::default(),
            switch: SwitchOptions::default(),
            microvm: VmOptions::default(),
        }
    }

    /// Makes all paths absolute, since guests and helpers run in other working directories.
    pub(crate) fn make_absolute(&mut self) -> std::io::Result<()> {
        let paths = [&mut self.control_socket, &mut self.guest_root, &mut self.run_dir];
        let optional = [&mut self.placements, &mut self.guest_bin_dir, &mut self.syscalls, &mut self.uds_root];
        let images = [&mut self.images.state_dir, &mut self.images.crun, &mut self.images.virtiofsd];
        let lists = self.hide.iter_mut().chain(&mut self.images.protect).chain(&mut self.workloads);
        for path in paths.into_iter().chain(optional.into_iter().chain(images).flatten()).chain(lists) {
            *path = std::path::absolute(&*path)?;
        }

        self.supervisors.make_absolute()
    }

    /// Returns the directories that process guests do not see.
    pub(crate) fn hidden_dirs(&self) -> Vec<PathBuf> {
        [&self.guest_root, &self.run_dir].into_iter().chain(&self.images.state_dir).chain(&self.hide).cloned().collect()
    }

    /// Returns the directories that host mounts must not expose. A file is hidden with its directory, because a cover
    /// does not outlast the file's replacement.
    pub(crate) fn private_dirs(&self) -> Vec<PathBuf> {
        let sockets = self.spire_socket.iter().chain([&self.control_socket]).filter_map(|path| path.parent());
        let dirs = [&self.supervisors.dedicated_secrets, &self.supervisors.dedicated_dir, &self.uds_root]
            .into_iter()
            .flatten();
        let others = sockets.chain(dirs.map(PathBuf::as_path)).filter_map(|dir| std::path::absolute(dir).ok());
        self.hidden_dirs().into_iter().chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_defaults_match_flags() {
        let cli = Cli::parse_from(["nova-agent", "run", "--placements=p", "--control-socket=c", "--guest-root=g"]);
        let Command::Run(parsed) = cli.command else { panic!("expected the run command") };

        let typed = RunOptions { placements: Some("p".into()), ..RunOptions::new("c", "g") };
        assert_eq!(format!("{typed:?}"), format!("{parsed:?}"));
    }
}
