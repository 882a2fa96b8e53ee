//! Builds the runtime's `config.json` (OCI runtime specification 1.0), with Docker's defaults.

use std::collections::BTreeMap;
use std::path::Path;

use nova_linux::root_dir::RootDir;
use nova_proto::container::{ContainerConfig, Process, SysctlKind, WindowSize};
use nova_proto::guest::GuestConfig;
use nova_trust_files::TrustFiles;
use serde_json::{Value, json};

use super::error::{ProcessError, failed_to};
use super::rootfs::{INIT, ROOT, SHIM};
use super::user::User;
use super::{cgroup, seccomp, settings, terminal};
use crate::init::config::forwarder_uid;
use crate::init::environment::{EGRESS_SOCKET_VAR, JAVA_OPTIONS_VAR, PATH};

/// Withheld under syscall supervision, because a new root would change the meaning of approved paths.
const CHROOT: &str = "CAP_SYS_CHROOT";
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns the configuration of a container whose main process is `process`, a result of [`process`].
pub(super) fn container(
    config: &GuestConfig,
    container: &ContainerConfig,
    process: &Value,
) -> Result<Value, ProcessError> {
    let namespaces = ["pid", "mount", "ipc", "uts", "cgroup"].map(|kind| json!({"type": kind}));
    let mut linux = json!({
        "namespaces": namespaces,
        "maskedPaths": MASKED_PATHS,
        "readonlyPaths": READ_ONLY_PATHS,
        "seccomp": seccomp::profile(container.options.nested),
        "sysctl": settings::sysctls(&container.options, SysctlKind::Ipc),
    });

    if container.options.nested {
        // A mount over a part of procfs would prevent new ones. `sysctl_filter` protects the kernel instead.
        linux["maskedPaths"] = MASKED_PATHS.into_iter().filter(|path| !path.starts_with("/proc/")).collect();
        linux["readonlyPaths"] = json!([]);
        linux["devices"] = json!([{"path": "/dev/fuse", "type": "c", "major": 10, "minor": 229, "fileMode": 0o666}]);
    }

    let mut process = process.clone();
    if container.options.init {
        let reaper = [INIT, "reap", "--"].map(str::to_owned);
        process["args"] = reaper.into_iter().chain(command(config, &container.process)).collect();
    }

    let has_cgroup = cgroup::is_enabled(config, container);
    if has_cgroup {
        linux["cgroupsPath"] = cgroup::PATH.into();
    }

    let init = std::env::current_exe().map_err(failed_to("find nova-init"))?;
    Ok(json!({
        "ociVersion": "1.0.2",
        "root": {"path": ROOT, "readonly": container.options.read_only},
        "hostname": config.hostnames()[0],
        "process": process,
        "mounts": kernel_mounts(config, container, has_cgroup),
        "hooks": {"createContainer": [{"path": init, "args": ["nova-init", "disable-devices"]}]},
        "linux": linux,
    }))
}

/// Returns the configuration of a process, after resolving its user and creating its working directory.
pub(super) fn process(
    config: &GuestConfig,
    container: &ContainerConfig,
    process: &Process,
    size: WindowSize,
) -> Result<Value, ProcessError> {
    if process.args.is_empty() {
        return Err(ProcessError::new("the command is empty: specify one"));
    }

    let root = RootDir::new(Path::new(ROOT)).map_err(failed_to("open the container's root"))?;
    let mut user = User::find(process.user.as_deref(), &root).map_err(ProcessError::new)?;
    user.add_groups(&container.options.group_add, &root).map_err(ProcessError::new)?;
    if user.uid == 0 && !container.allow_root {
        return Err(ProcessError::new(
            "the process would run as root, which this node does not allow: set another user, or start nova-agent \
             with --allow-root-images",
        ));
    }

    let workdir = Path::new("/").join(process.workdir.as_deref().unwrap_or_default());
    root.create_dir(&workdir).map_err(failed_to(format_args!("create the working directory {workdir:?}")))?;
    let groups: Vec<u32> = user.groups.iter().copied().chain(config.socket_group()).collect();

    let mut bounding = container.options.capabilities();
    if config.syscalls {
        bounding.retain(|name| *name != CHROOT);
    }
    let held = if user.uid == 0 { &bounding[..] } else { &[] };

    Ok(json!({
        "args": command(config, process),
        "env": environment(config, process, &user, &root),
        "cwd": workdir,
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": groups},
        "terminal": process.tty,
        "consoleSize": {"height": size.rows, "width": size.columns},
        "capabilities": {"bounding": bounding, "effective": held, "permitted": held},
        // Otherwise a setuid program in the image would bypass the restriction.
        "noNewPrivileges": !container.allow_root || container.options.no_new_privileges,
        "rlimits": settings::rlimits(config, &container.options),
    }))
}

fn kernel_mounts(config: &GuestConfig, container: &ContainerConfig, has_cgroup: bool) -> Vec<Value> {
    let mount = |kind: &str, target: &str, options: &str| {
        let options: Vec<&str> = options.split(',').collect();
        json!({"type": kind, "source": kind, "destination": target, "options": options})
    };

    // The `tty` group does not exist in a user namespace with a single ID.
    let tty_group = if config.relay_uid.is_some() { ",gid=5" } else { "" };
    let mut mounts = vec![
        mount("proc", "/proc", "nosuid,noexec,nodev"),
        mount("sysfs", "/sys", "nosuid,noexec,nodev,ro"),
        mount("tmpfs", "/dev", "nosuid,mode=755,size=65536k"),
        mount("devpts", "/dev/pts", &format!("nosuid,noexec,newinstance,ptmxmode=0666,mode=0620{tty_group}")),
        mount("tmpfs", "/dev/shm", &settings::shm_options(config, container)),
        mount("mqueue", "/dev/mqueue", "nosuid,noexec,nodev"),
    ];

    // Language runtimes size their heaps and thread pools by the limits in it.
    if has_cgroup {
        mounts.push(mount("cgroup", "/sys/fs/cgroup", "nosuid,noexec,nodev,ro"));
    }

    mounts
}

/// Returns the command line, wrapped in `nova-shim exec` if syscall supervision is enabled.
fn command(config: &GuestConfig, process: &Process) -> Vec<String> {
    let forwarder = forwarder_uid(config).to_string();
    let shim = [SHIM, "exec", "--forwarder-uid", &forwarder, "--forwarder-outside", "--"].map(str::to_owned);
    if config.syscalls { [&shim[..], &process.args].concat() } else { process.args.clone() }
}

fn environment(config: &GuestConfig, process: &Process, user: &User, root: &RootDir) -> Vec<String> {
    let workload_ip = config.workload_ip.to_string();
    let socket = config.proxy_socket();
    let defaults = [
        ("PATH", Some(PATH)),
        ("HOME", Some(&user.home)),
        ("HOSTNAME", Some(&config.hostnames()[0])),
        ("TERM", terminal::default_term(process, root)),
        ("LANG", terminal::default_locale(process, root)),
        ("NOVA_WORKLOAD_IP", Some(&workload_ip)),
        (EGRESS_SOCKET_VAR, socket.as_deref().and_then(Path::to_str)),
    ];

    let defaults = defaults.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let configured = process.env.iter().filter_map(|variable| variable.split_once('='));
    let mut variables: BTreeMap<_, _> =
        defaults.chain(configured).map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    if let Some(trust) = config.trust_dir.as_deref().and_then(TrustFiles::find) {
        trust.add_to(&mut variables);

        let java = match variables.remove(JAVA_OPTIONS_VAR) {
            None => Some(trust.java_options()),
            // This keeps the image's own trust store.
            Some(configured) if configured.is_empty() => None,
            // The JVM uses the last value of a property, so the configured options win.
            Some(configured) => Some(format!("{} {configured}", trust.java_options())),
        };
        variables.extend(java.map(|options| (JAVA_OPTIONS_VAR.to_owned(), options)));
    }

    variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}
