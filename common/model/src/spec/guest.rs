//! Validates a pod's `guest` section.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use nova_daemon::report::InvalidFieldError;
use nova_proto::container::ContainerOptions;
use nova_proto::spec::Runtime;
use serde_json::{Map, Value, json};

use super::checker::{Checker, MAX_TEXT_LEN, Segment};
use super::settings;
use super::types::{GuestSpec, HealthcheckSpec, MountSpec};
use crate::env::{check_placeholder, check_variable};
use crate::host::Host;
use crate::{
    ImageLaunch, Launch, MIN_CONTAINER_MEMORY_MIB, Mount, MountSource, ValueError, parse_signal, parse_volume_name,
};

const MAX_ARGUMENTS: usize = 4096;
/// Linux's `MAX_ARG_STRLEN`, the limit on one argument or variable.
const MAX_ARGUMENT_LEN: usize = 128 * 1024;
const MAX_MOUNTS: usize = 64;
const MAX_HOSTNAMES: usize = 32;
/// Linux's `HOST_NAME_MAX`.
const MAX_HOSTNAME_LEN: usize = 64;
/// Linux's `PID_MAX_LIMIT`.
const MAX_PIDS: u64 = 1 << 22;
const DEFAULT_MEMORY_MIB: u32 = 256;
/// The memory of a microVM that runs an image and has no limit.
const DEFAULT_IMAGE_MEMORY_MIB: u32 = 2048;
/// The smallest microVM for an image. The container's cgroup enforces a lower limit.
const MIN_IMAGE_VM_MIB: u32 = 256;
const DAY_S: u64 = 86_400;

/// The keys of a `guest` section, with their defaults.
pub(crate) static DEFAULT_GUEST: LazyLock<Map<String, Value>> = LazyLock::new(default_fields::<GuestSpec>);
/// Those of them that belong to [`ContainerOptions`].
pub(crate) static DEFAULT_OPTIONS: LazyLock<Map<String, Value>> = LazyLock::new(default_fields::<ContainerOptions>);

/// Checks the section. With `runs_image`, it need not name its image yet.
pub(super) fn launch(c: &mut Checker, spec: &GuestSpec, credentials: &BTreeSet<String>, runs_image: bool) -> Launch {
    let requested = spec.runtime.unwrap_or_default();
    if requested == Runtime::External {
        c.fail("runtime", format!("a pod cannot select the runtime {requested}"), "write one of: microvm, container");
    }

    // A spec for another runtime must not start here, and ours must not start elsewhere, where the guest would get a
    // network without any policy.
    let classes = [("nova-runtime", requested), ("external", Runtime::External)];
    let class = spec.runtime_class.as_ref().and_then(|text| c.choice("runtime_class", text, &classes));
    let runtime = class.unwrap_or(requested);

    if spec.identity_front {
        let remedy = "remove it: the supervisor terminates TLS for the workload and enforces the policy";
        c.fail("identity_front", "identity_front is incompatible with nova-runtime", remedy);
    }

    let min_mib = if runs_image { MIN_CONTAINER_MEMORY_MIB } else { 64 };
    let memory_mib = spec.memory_mib.and_then(|mib| c.number("memory_mib", mib, min_mib..=1_048_576));
    let image = if runs_image { Some(image(c, spec, memory_mib)) } else { None };
    if image.is_none() {
        reject_image_keys(c, spec);
    }

    for (key, is_set) in [
        ("image", image.is_some()),
        ("restart", spec.restart.is_some()),
        ("synthetic_range", spec.synthetic_range.is_some()),
    ] {
        if is_set && runtime == Runtime::External {
            let message = format!("{key} has no effect with runtime_class: external, which another runtime starts");
            c.fail(key, message, "remove it, or set runtime_class: nova-runtime");
        }
    }

    // Stock images take their own passwords from the environment, as in `POSTGRES_PASSWORD`.
    let check = if image.is_some() { check_placeholder } else { check_variable };
    c.entries("env", &spec.env, MAX_ARGUMENT_LEN, |name, value| {
        check_syntax(name, value).or_else(|| check(name, value, credentials))
    });

    let restart = spec.restart.as_ref().and_then(|text| c.parse("restart", text, "use one of them", str::parse));
    Launch {
        command: arguments(c, "command", &spec.command),
        memory_mib: match image {
            Some(_) => memory_mib.unwrap_or(DEFAULT_IMAGE_MEMORY_MIB).max(MIN_IMAGE_VM_MIB),
            None => memory_mib.unwrap_or(DEFAULT_MEMORY_MIB),
        },
        env: spec.env.clone(),
        runtime,
        restart: restart.unwrap_or_default(),
        synthetic_range: spec.synthetic_range,
        image,
    }
}

fn reject_image_keys(c: &mut Checker, spec: &GuestSpec) {
    let keys = [
        ("entrypoint", spec.entrypoint.is_some()),
        ("workdir", spec.workdir.is_some()),
        ("user", spec.user.is_some()),
        ("tty", spec.tty),
        ("stdin", spec.stdin),
        ("host_term", spec.options.host_term.is_some()),
        ("attach", spec.attach),
        ("mounts", !spec.mounts.is_empty()),
        ("stop_signal", spec.stop_signal.is_some()),
        ("healthcheck", spec.healthcheck.is_some()),
        ("runtime", spec.runtime.is_some()),
        ("record_syscalls", spec.record_syscalls),
        ("allow_emulation", spec.allow_emulation),
    ];
    let values = json!(spec.options);
    let options = DEFAULT_OPTIONS.iter().map(|(key, default)| (key.as_str(), values[key] != *default));

    for (key, _) in keys.into_iter().chain(options).filter(|(_, is_set)| *is_set) {
        c.fail(key, format!("{key} requires guest.image"), "set image, or remove it");
    }
}

fn image(c: &mut Checker, spec: &GuestSpec, memory_limit_mib: Option<u32>) -> ImageLaunch {
    let mounts = c.list("mounts", &spec.mounts, MAX_MOUNTS, mount);
    let workdir = spec.workdir.as_ref().filter(|text| c.parse("workdir", text, "use /app", absolute_path).is_some());
    let healthcheck = spec.healthcheck.clone().unwrap_or_default();
    c.within(Segment::Key("healthcheck"), |c| check_healthcheck(c, &healthcheck));
    check_options(c, &spec.options);
    settings::check(c, &spec.options);
    check_conflicts(c, spec);

    let name = spec.image.as_ref().and_then(|name| c.parse("image", name, "use the name or ID of an image", word));
    ImageLaunch {
        name: name.unwrap_or_default(),
        entrypoint: spec.entrypoint.as_ref().map(|args| arguments(c, "entrypoint", args)),
        workdir: workdir.cloned(),
        user: spec.user.as_ref().and_then(|text| c.parse("user", text, "use USER or USER:GROUP", word)),
        memory_limit_mib,
        tty: spec.tty,
        stdin: spec.stdin,
        attach: spec.attach,
        mounts,
        stop_signal: spec.stop_signal.as_ref().and_then(|text| c.parse("stop_signal", text, "use TERM", parse_signal)),
        healthcheck,
        record_syscalls: spec.record_syscalls,
        allow_emulation: spec.allow_emulation,
        options: spec.options.clone(),
    }
}

fn check_options(c: &mut Checker, options: &ContainerOptions) {
    c.list("hostnames", &options.hostnames, MAX_HOSTNAMES, |c, text, _| {
        c.parse("hostnames", text, "use a name like db", hostname)
    });

    for (key, value, range) in [
        ("stop_timeout_s", options.stop_timeout_s, 0..=DAY_S),
        ("timeout_s", options.timeout_s, 1..=365 * DAY_S),
        ("millicpus", options.millicpus, 10..=255_000),
        ("pids_limit", options.pids_limit, 0..=MAX_PIDS),
    ] {
        if let Some(value) = value {
            c.number::<u64>(key, value, range);
        }
    }
}

fn check_conflicts(c: &mut Checker, spec: &GuestSpec) {
    if spec.options.nested && spec.runtime == Some(Runtime::Container) {
        c.fail("nested", "user namespaces in a container would expose the host's kernel", "use a microVM");
    }
    if spec.options.nested && spec.record_syscalls {
        c.fail("nested", "syscall profiles always deny namespaces", "remove it, or do not record");
    }
    if spec.options.timeout_s.is_some() && spec.restart.as_ref().is_some_and(|policy| policy != "no") {
        c.fail("timeout_s", "a restart policy would undo the time limit", "remove one of them");
    }
}

fn mount(c: &mut Checker, spec: &MountSpec, earlier: &[Mount]) -> Option<Mount> {
    let source = match (&spec.host_path, &spec.volume) {
        (None, None) if spec.workspace => Some(MountSource::Workspace),
        _ if spec.workspace => {
            c.fail("workspace", "a workspace cannot have host_path or volume", "remove one of them");
            None
        }
        (Some(_), None) if spec.is_host_shm() => Some(MountSource::Tmpfs),
        (Some(_), None) if spec.shared_path().is_none() => Some(MountSource::Null),
        (Some(path), None) => c.parse("host_path", path, "use /srv/data", absolute_path).map(MountSource::Host),
        (None, Some(name)) => {
            c.parse("volume", name, "use a name like data", parse_volume_name).map(MountSource::Volume)
        }
        (None, None) => Some(MountSource::Tmpfs),
        (Some(_), Some(_)) => {
            c.fail("", "a mount cannot have both host_path and volume", "remove one of them");
            None
        }
    };

    let target = c.parse("target", &spec.target, "use a path like /data", absolute_path)?;
    if target.parent().is_none() || target.components().any(|part| part == Component::ParentDir) {
        c.fail("target", "a mount's target cannot be / or contain ..", "use a path like /data");
    } else if earlier.iter().any(|mount| mount.target == target) {
        c.fail("target", format!("two mounts have the target {target:?}"), "remove one of them");
    }

    let source = source?;
    let options = settings::mount_options(c, spec, &source);
    Some(Mount { source, target, read_only: spec.read_only, is_shared: spec.shared, options })
}

fn check_healthcheck(c: &mut Checker, spec: &HealthcheckSpec) {
    let test = arguments(c, "test", &spec.test);
    if !matches!(
        (test.first().map(String::as_str), test.len()),
        (None, _) | (Some("NONE"), 1) | (Some("CMD-SHELL"), 2) | (Some("CMD"), 2..)
    ) {
        c.fail("test", "test is not a health check", "write [NONE], [CMD, ARG...] or [CMD-SHELL, COMMAND]");
    }

    let HealthcheckSpec { interval_ms, timeout_ms, start_period_ms, retries, .. } = *spec;
    for (key, value) in [
        ("interval_ms", interval_ms),
        ("timeout_ms", timeout_ms),
        ("start_period_ms", start_period_ms),
        ("retries", retries),
    ] {
        let _: Option<u32> = value.and_then(|value| c.number(key, value, 0..=u32::MAX.into()));
    }
}

fn arguments(c: &mut Checker, key: &'static str, args: &[String]) -> Vec<String> {
    c.list(key, args, MAX_ARGUMENTS, |c, text, _| {
        if text.contains('\0') {
            c.fail(key, format!("{key} contains a NUL byte"), "remove it");
        }
        c.text(key, text, MAX_ARGUMENT_LEN).map(str::to_owned)
    })
}

/// Rejects a variable that `execve(2)` cannot pass.
fn check_syntax(name: &str, value: &str) -> Option<InvalidFieldError> {
    let is_valid = (1..=MAX_TEXT_LEN).contains(&name.len()) && !name.contains(['=', '\0']) && !value.contains('\0');
    let remedy = "use a non-empty name without '=', and no NUL bytes";
    (!is_valid).then(|| InvalidFieldError::new("env", "a variable's name or value is not valid", remedy))
}

/// Parses an absolute path, dropping `.` and repeated slashes.
fn absolute_path(text: &str) -> Result<PathBuf, ValueError> {
    let is_valid = text.starts_with('/') && !text.contains('\0');
    if is_valid { Ok(Path::new(text).components().collect()) } else { Err(ValueError::Syntax("an absolute path")) }
}

fn hostname(text: &str) -> Result<String, ValueError> {
    let is_name = Host::parse(text).is_ok_and(|host| host.address().is_none());
    if !is_name || text.len() > MAX_HOSTNAME_LEN {
        return Err(ValueError::Syntax("a host name of at most 64 characters"));
    }

    Ok(text.to_owned())
}

fn word(text: &str) -> Result<String, ValueError> {
    if text.contains(char::is_control) {
        return Err(ValueError::Syntax("no control characters"));
    }

    Ok(text.to_owned())
}

fn default_fields<T: Default + serde::Serialize>() -> Map<String, Value> {
    json!(T::default()).as_object().cloned().unwrap_or_default()
}
