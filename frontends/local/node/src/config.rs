//! The embedded defaults: the supervisors' configuration, the agent's options, and the pod of a workload.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_agent::children::IdRange;
use nova_agent::cli::{GuestMode, ImageOptions, RunOptions, SupervisorOptions, VmOptions};
use nova_agent::guest::AccelPolicy;
use nova_daemon::config::file::{DurationValue, SandboxSection};
use nova_daemon::error_chain::format_error_chain;
use nova_launcher::Role;
use nova_local::audit_budget;
use nova_local::home::{
    Home, StateError, create_private_dir, create_supervisor_dir, give_to_supervisors, write_private,
};
use nova_local::host::{self, HostError, MicrovmTools, unit};
use nova_local::network::NetworkSettings;
use nova_local::pod::{NODE_ID, SUBNET, TRUST_DOMAIN, address};
use nova_local_api::{Error, ErrorCode, Workload};
use nova_model::LoopbackMap;
use nova_proto::container::HOST_ALIAS;
use nova_supervisor_config::file::{ConfigFile, IdentitySourceKind, ProxyEntry, RouteMode, Subnets};
use nova_supervisor_config::{Deployment, FakeIpPolicy, Mode};
use nova_syscall_config::file::{ConfigFile as SyscallConfigFile, Mode as SyscallMode};
use serde::{Deserialize, Serialize};

use crate::roots;

/// The file in a supervisor's inputs that holds the proxy's `user:password`.
pub(crate) const PROXY_LOGIN_FILE: &str = "proxy-login";
/// The files of a supervisor's `[interception]` section.
pub(crate) const INTERCEPTION_CHAIN_FILE: &str = "interception-chain.pem";
pub(crate) const INTERCEPTION_KEY_FILE: &str = "interception.key";
pub(crate) const GUEST_ROOTS_FILE: &str = "guest-roots.pem";
/// The number of loopback ports that stand for [`SUBNET`]: one for each /24.
const LOOPBACK_PORTS: u16 = 16;
/// The VMMs of a root node run as users from a random block of this size, above those that distributions assign.
const VMM_USERS: u32 = 4096;
const FIRST_VMM_USER: u32 = 1_900_000_000;
const VMM_USER_BLOCKS: u32 = 32_000;
/// Interval of the checks that only back up the daemon's notifications. Each one wakes an idle laptop.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Total size of the rotated files of each audit log, in bytes.
const AUDIT_RETAIN_BYTES: u64 = 256 << 20;
/// Records are kept at least this long, however much any workload logs.
const AUDIT_RETAIN_MIN_HOURS: u32 = 24;

/// Values that are chosen once per node, so that two nodes on one host do not collide.
#[derive(Serialize, Deserialize)]
pub(crate) struct Allocation {
    /// The first loopback port of calls between workloads.
    port: u16,
    first_vmm_user: u32,
}

/// A failure to generate the node's configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{nominal} has no loopback address")]
    NoLoopbackAddress { nominal: SocketAddrV4 },
    #[error("{0}")]
    Random(getrandom::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Toml(#[from] toml::ser::Error),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    State(#[from] StateError),
}

impl Allocation {
    pub(crate) fn load(home: &Home) -> Result<Self, ConfigError> {
        const RECORD: &str = "node/allocation.json";
        if let Some(allocation) = home.read_json(RECORD)? {
            return Ok(allocation);
        }

        let port = loop {
            // Below the ephemeral range, where outbound connections cannot occupy them.
            let first = 10_000 + random_below(20_000)? as u16;
            if (first..first + LOOPBACK_PORTS).all(|port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok()) {
                break first;
            }
        };
        let allocation = Self { port, first_vmm_user: FIRST_VMM_USER + random_below(VMM_USER_BLOCKS)? * VMM_USERS };

        write_private(&home.join(RECORD), &serde_json::to_vec(&allocation)?)?;
        Ok(allocation)
    }

    /// Returns the address on which the supervisor serves a port of the workload.
    pub(crate) fn loopback_addr(&self, workload: &Workload, port: u16) -> Result<SocketAddr, ConfigError> {
        let nominal = SocketAddrV4::new(address(workload.host_number), port);
        let addr = LoopbackMap::new(SUBNET, self.port).and_then(|map| map.to_loopback(nominal));
        Ok(addr.ok_or(ConfigError::NoLoopbackAddress { nominal })?.into())
    }
}

fn random_below(limit: u32) -> Result<u32, ConfigError> {
    Ok(getrandom::u32().map_err(ConfigError::Random)? % limit)
}

/// Returns the workload's name if it has a dedicated supervisor. In this crate, `None` stands for the shared one.
pub(crate) fn dedicated_name(workload: &Workload) -> Option<&str> {
    if workload.is_dedicated { Some(&workload.name) } else { None }
}

/// Returns the directory of one supervisor's SVIDs and credentials.
pub(crate) fn secrets_dir(home: &Home, dedicated: Option<&str>) -> PathBuf {
    home.join("node/secrets").join(dedicated.unwrap_or("_shared"))
}

/// Returns the directory of one supervisor's bundle, hosts file and name servers.
pub(crate) fn inputs_dir(home: &Home, dedicated: Option<&str>) -> PathBuf {
    home.join("node/inputs").join(dedicated.unwrap_or("_shared"))
}

pub(crate) fn bundle_path(home: &Home, dedicated: Option<&str>) -> PathBuf {
    inputs_dir(home, dedicated).join("bundle.tar.gz")
}

/// Returns the host numbers that workloads can have, in ascending order.
pub(crate) fn host_numbers() -> impl Iterator<Item = u16> {
    (0..LOOPBACK_PORTS * 256).filter(|number| (2..=254).contains(&(number % 256)))
}

/// Writes the supervisors' configuration files, and creates their directories.
pub(crate) fn write(home: &Home, allocation: &Allocation) -> Result<(), ConfigError> {
    create_private_dir(&home.join("node/dedicated"))?;
    for dir in ["policy", "control", "shared", "syscalls", "syscall-inputs", "syscall-inputs/profiles", "recordings"] {
        create_supervisor_dir(&home.join("node").join(dir))?;
    }

    let network = NetworkSettings::load(home)?;
    let bytes_per_hour = audit_budget::load(home)?;
    roots::write_private_roots(home)?;

    for (file, dedicated) in [("node/dedicated.toml", Some("{workload}")), ("node/supervisor.toml", None)] {
        let mut config = supervisor(home, allocation, dedicated);
        config.audit.bytes_per_hour = bytes_per_hour;
        add_network(&mut config, &network, &inputs_dir(home, dedicated));
        write_toml(&home.join(file), &config)?;
    }

    write_toml(&home.join("node/syscalls.toml"), &syscall_supervisor(home))
}

fn write_toml(path: &Path, config: &impl Serialize) -> Result<(), ConfigError> {
    write_private(path, toml::to_string(config)?.as_bytes())?;
    Ok(give_to_supervisors(path)?)
}

/// Builds the shared supervisor's configuration, or the template in which the agent fills in a dedicated one's paths.
fn supervisor(home: &Home, allocation: &Allocation, dedicated: Option<&str>) -> ConfigFile {
    let node = home.join("node");
    let secrets = secrets_dir(home, dedicated);
    let inputs = inputs_dir(home, dedicated);

    let mut config = ConfigFile { sandbox: sandbox(), ..ConfigFile::default() };
    config.node.id = Some(NODE_ID.to_owned());
    config.node.mode = Some(Mode::Production);
    config.node.uid = Role::Supervisor.default_user();
    config.node.gid = config.node.uid;
    config.node.deployment = Some(Deployment::Local);
    config.node.run_dir = Some(node.join("shared/run"));

    config.endpoints.control = Some(node.join("control/agent.sock"));
    config.guests.root = Some(home.join("guests"));
    config.routes.mode = Some(RouteMode::Loopback);
    config.routes.subnet = Some(Subnets::Single(SUBNET.into()));
    config.routes.port = Some(allocation.port);

    config.policy.bundle = Some(bundle_path(home, dedicated));
    config.policy.keys = Some(node.join("policy/keys.json"));
    config.policy.store = Some(node.join("shared/store"));

    config.identity.source = Some(IdentitySourceKind::Files);
    config.identity.trust_domain = Some(TRUST_DOMAIN.to_owned());
    config.identity.dir = Some(secrets.join("svids"));
    config.credentials.dir = Some(secrets.join("credentials"));

    config.interception.chain = Some(inputs.join(INTERCEPTION_CHAIN_FILE));
    config.interception.key = Some(inputs.join(INTERCEPTION_KEY_FILE));
    config.interception.extra_roots = Some(inputs.join(GUEST_ROOTS_FILE));

    config.audit.file = Some(node.join("shared/audit.jsonl"));
    config.audit.retain_bytes = Some(AUDIT_RETAIN_BYTES);
    config.audit.retain_min_hours = Some(AUDIT_RETAIN_MIN_HOURS);
    config.admin.socket = Some(node.join("shared/admin.sock"));
    config.files.poll_interval = Some(DurationValue(IDLE_CHECK_INTERVAL));
    config
}

fn add_network(config: &mut ConfigFile, network: &NetworkSettings, inputs: &Path) {
    const PROXY_NAME: &str = "https-proxy";

    config.resolver.hosts_file = Some(inputs.join("hosts"));
    config.resolver.resolv_conf = Some(inputs.join("resolv.conf"));
    config.resolver.loopback_names = Some(vec![HOST_ALIAS.to_owned()]);
    config.resolver.fake_ip = Some(if network.trusts_proxy { FakeIpPolicy::AnyHost } else { FakeIpPolicy::NamedHosts });

    let Some(proxy) = &network.proxy else { return };
    config.proxies.push(ProxyEntry {
        name: PROXY_NAME.to_owned(),
        url: proxy.to_string(),
        ca: None,
        credential: if proxy.login.is_some() { Some(inputs.join(PROXY_LOGIN_FILE)) } else { None },
        allow_any_host: Some(network.trusts_proxy),
    });

    config.egress.proxy = Some(PROXY_NAME.to_owned());
    config.egress.direct = Some(network.direct.iter().cloned().chain([HOST_ALIAS.to_owned()]).collect());
}

fn syscall_supervisor(home: &Home) -> SyscallConfigFile {
    let node = home.join("node");

    let mut config = SyscallConfigFile { sandbox: sandbox(), ..SyscallConfigFile::default() };
    config.node.id = Some(NODE_ID.to_owned());
    config.node.mode = Some(SyscallMode::Production);
    config.node.uid = Role::Supervisor.default_user();
    config.node.gid = config.node.uid;

    config.endpoints.file = Some(node.join("syscall-inputs/endpoints.yaml"));
    config.guests.root = Some(home.join("guests"));
    config.profiles.dir = Some(node.join("syscall-inputs/profiles"));
    config.profiles.keys = Some(node.join("policy/keys.json"));
    config.recording.dir = Some(node.join("recordings"));

    config.audit.file = Some(node.join("syscalls/audit.jsonl"));
    config.audit.retain_bytes = Some(AUDIT_RETAIN_BYTES);
    config.audit.retain_min_hours = Some(AUDIT_RETAIN_MIN_HOURS);
    config.admin.socket = Some(node.join("syscalls/admin.sock"));
    config.files.poll_interval = Some(DurationValue(IDLE_CHECK_INTERVAL));
    config
}

/// Without root, the daemons keep the user's ID, which is 0 in their user namespace. Their jails need no Landlock.
fn sandbox() -> SandboxSection {
    SandboxSection { allow_root: Some(true), allow_no_landlock: Some(true), read: None }
}

/// Returns the options of the embedded agent.
pub(crate) fn agent_options(home: &Home, allocation: &Allocation) -> Result<RunOptions, ConfigError> {
    let supervisor_user = Role::Supervisor.default_user();
    let mut options = RunOptions {
        node: Some(NODE_ID.to_owned()),
        helper: Some(host::require("nova-agent")?),
        run_dir: home.join("run"),
        hide: vec![home.dir().to_owned()],
        guests: GuestMode::Process,
        guest_bin_dir: Some(host::install_dir()?),
        syscalls: Some(home.join("node/syscalls.toml")),
        syscalls_optional: true,
        supervisor_uid: supervisor_user.into_iter().collect(),
        supervisor_gid: supervisor_user,
        ip_cooldown_ms: 0,
        healthy_check_interval: Some(IDLE_CHECK_INTERVAL),
        supervisors: supervisor_options(home)?,
        images: image_options(home)?,
        ..RunOptions::new(home.join("node/control/agent.sock"), home.join("guests"))
    };
    options.children.keep = true;

    let Ok(MicrovmTools { qemu, vhost_device_vsock, kernel }) = MicrovmTools::find() else { return Ok(options) };
    options.guests = GuestMode::Microvm;
    options.microvm = VmOptions {
        qemu,
        vhost_device_vsock: Some(vhost_device_vsock),
        accel: AccelPolicy::PerPod,
        kernel: Some(kernel.image),
        modules: Some(kernel.modules),
        ..VmOptions::default()
    };

    if Role::Vmm.default_user().is_some() {
        let first = allocation.first_vmm_user;
        options.children.vmm_users = Some(IdRange { first, last: first + VMM_USERS - 1 });
    }
    Ok(options)
}

fn supervisor_options(home: &Home) -> Result<SupervisorOptions, ConfigError> {
    Ok(SupervisorOptions {
        supervisor: vec![home.join("node/supervisor.toml")],
        syscall_supervisor: Some(home.join("node/syscalls.toml")),
        dedicated_config: Some(home.join("node/dedicated.toml")),
        dedicated_dir: Some(home.join("node/dedicated")),
        jail_supervisors: true,
        system_roots: Some(roots::write_system_roots(home)?),
        ..SupervisorOptions::default()
    })
}

fn image_options(home: &Home) -> Result<ImageOptions, ConfigError> {
    Ok(ImageOptions {
        state_dir: Some(home.dir().to_owned()),
        allow_root_images: true,
        allow_containers: true,
        allow_host_mounts: true,
        protect: host::protected_paths()?,
        container_cgroup: unit::container_cgroup(home.dir(), std::process::id()),
        crun: Some(host::require("crun")?),
        virtiofsd: host::find("virtiofsd"),
    })
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::new(ErrorCode::Internal, format_error_chain(&error))
    }
}
