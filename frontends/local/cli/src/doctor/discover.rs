//! Finds the daemons of a node: those of `nova run`, those at the paths of deploy/systemd, or those that options name.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nova_agent::SYSCALL_SUPERVISOR;
use nova_supervisor_config::PartialConfig;

/// The name of the local node's shared supervisor, until the agent has identified it.
pub(super) const LOCAL_SUPERVISOR: &str = "supervisor";
const SYSCALL_SUPERVISOR_NAME: &str = "syscall supervisor";
const CONFIG_DIR: &str = "/etc/nova";
const RUN_DIR: &str = "/run/nova";
const AGENT_DIR: &str = "/run/nova-agent";
const ENABLED_UNITS: &str = "/etc/systemd/system/multi-user.target.wants";

/// The daemons that are expected to be running. Supervisors that the agent manages are added from its status.
#[derive(Default)]
pub(super) struct Node {
    pub(super) agent: Option<Agent>,
    pub(super) supervisors: Vec<Supervisor>,
    /// Whether this is the node of `nova run`, whose daemon embeds the agent.
    pub(super) is_local: bool,
}

/// A daemon's name in the output, and how to operate it.
#[derive(Clone)]
pub(super) struct Daemon {
    pub(super) name: String,
    /// The command or instruction that starts it.
    pub(super) start: String,
    /// The file or command that has its log.
    pub(super) log: String,
}

#[derive(Clone)]
pub(super) struct Agent {
    pub(super) daemon: Daemon,
    pub(super) run_dir: PathBuf,
}

/// A network or syscall supervisor.
#[derive(Clone)]
pub(super) struct Supervisor {
    pub(super) daemon: Daemon,
    pub(super) config: Option<PathBuf>,
    pub(super) socket: Option<PathBuf>,
}

impl Node {
    pub(super) fn local(home: &Path) -> Self {
        let log = home.join("node/node.log").display().to_string();
        let daemon = |name: &str| Daemon { name: name.to_owned(), start: "nova node start".into(), log: log.clone() };
        let supervisor = |name, config| Supervisor::new(daemon(name), Some(home.join(config)), None);
        Self {
            agent: Some(Agent { daemon: daemon("local node"), run_dir: home.join("run") }),
            supervisors: vec![
                supervisor(LOCAL_SUPERVISOR, "node/supervisor.toml"),
                supervisor(SYSCALL_SUPERVISOR_NAME, "node/syscalls.toml"),
            ],
            is_local: true,
        }
    }

    /// Returns the units that are enabled or have run since boot, and any other admin socket under `/run/nova`. A
    /// configuration file alone does not count, since it may be a sample.
    pub(super) fn system() -> Self {
        let is_enabled = |unit: &str| may_exist(&Path::new(ENABLED_UNITS).join(format!("{unit}.service")));
        let enabled = file_names(ENABLED_UNITS)
            .filter_map(|name| Some(name.strip_prefix("nova-supervisor@")?.strip_suffix(".service")?.to_owned()));
        let mut names: Vec<_> = file_names(RUN_DIR).chain(enabled).chain(["syscalls".to_owned()]).collect();
        names.sort();
        names.dedup();

        let mut node = Self::default();
        for name in names {
            let (label, unit, config) = match name.as_str() {
                "syscalls" => {
                    (SYSCALL_SUPERVISOR_NAME.into(), "nova-syscall-supervisor".into(), "syscalls.toml".into())
                }
                _ => {
                    (format!("supervisor {name}"), format!("nova-supervisor@{name}"), format!("supervisor-{name}.toml"))
                }
            };

            let config = Path::new(CONFIG_DIR).join(config);
            let dir = Path::new(RUN_DIR).join(&name);
            let socket = if name == "admin.sock" { dir.clone() } else { dir.join("admin.sock") };
            if is_enabled(&unit) || (config.exists() && dir.exists()) {
                node.add(Supervisor::new(Daemon::unit(label, &unit), Some(config), Some(socket)));
            } else if may_exist(&socket) {
                node.add(Supervisor::listening_on(socket));
            }
        }

        let run_dir = PathBuf::from(AGENT_DIR);
        if is_enabled("nova-agent") || may_exist(&run_dir.join(nova_agent::admin::SOCKET_NAME)) {
            node.agent = Some(Agent { daemon: Daemon::unit("node agent".to_owned(), "nova-agent"), run_dir });
        }

        node
    }

    pub(super) fn named(configs: &[PathBuf], sockets: &[PathBuf], agent_dir: Option<&Path>) -> Self {
        let agent = |run_dir: &Path| Agent { daemon: Daemon::unmanaged("node agent".into()), run_dir: run_dir.into() };
        let mut node = Self { agent: agent_dir.map(agent), ..Self::default() };
        for config in configs {
            node.add(Supervisor::new(Daemon::unmanaged(config.display().to_string()), Some(config.clone()), None));
        }
        for socket in sockets {
            node.add(Supervisor::listening_on(socket.clone()));
        }

        node
    }

    pub(super) fn is_empty(&self) -> bool {
        self.agent.is_none() && self.supervisors.is_empty()
    }

    /// Adds a supervisor. Of two entries for one socket, the last that has a configuration file is kept.
    pub(super) fn add(&mut self, new: Supervisor) {
        match self.supervisors.iter_mut().find(|known| known.socket.is_some() && known.socket == new.socket) {
            Some(known) if new.config.is_some() => *known = new,
            Some(_) => {}
            None => self.supervisors.push(new),
        }
    }
}

impl Agent {
    /// Describes a supervisor that this agent runs. Its command line names its configuration.
    pub(super) fn supervisor(&self, name: &str, pid: u32) -> Supervisor {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let config = command.split('\0').skip_while(|arg| *arg != "--config").nth(1);

        let daemon = Daemon {
            name: if name == SYSCALL_SUPERVISOR {
                SYSCALL_SUPERVISOR_NAME.to_owned()
            } else {
                format!("supervisor {name}")
            },
            start: "wait for the node agent to restart it".to_owned(),
            log: self.run_dir.join(format!("supervisors/{name}.log")).display().to_string(),
        };
        Supervisor::new(daemon, config.map(|path| Path::new(&format!("/proc/{pid}/cwd")).join(path)), None)
    }
}

impl Supervisor {
    /// Prefers the admin socket that `config` names, even if the file has other errors.
    fn new(daemon: Daemon, config: Option<PathBuf>, default_socket: Option<PathBuf>) -> Self {
        let socket = config.as_deref().and_then(configured_socket).or(default_socket);
        Self { daemon, config, socket }
    }

    fn listening_on(socket: PathBuf) -> Self {
        Self::new(Daemon::unmanaged(socket.display().to_string()), None, Some(socket))
    }
}

impl Daemon {
    fn unit(name: String, unit: &str) -> Self {
        Self { name, start: format!("systemctl start {unit}"), log: format!("`journalctl -u {unit}`") }
    }

    fn unmanaged(name: String) -> Self {
        Self { name, start: "start it".to_owned(), log: "its log".to_owned() }
    }
}

/// Reads the path of the admin socket from a configuration file.
fn configured_socket(config: &Path) -> Option<PathBuf> {
    let text = fs::read_to_string(config).ok()?;
    let socket = text.parse::<PartialConfig>().ok()?.admin_socket()?;
    Some(config.parent()?.join(socket))
}

fn file_names(dir: &str) -> impl Iterator<Item = String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

/// Counts a path that this user may not examine, so that the missing permission is reported.
fn may_exist(path: &Path) -> bool {
    match fs::symlink_metadata(path) {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}
