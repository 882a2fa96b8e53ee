//! Parsers of limits and security settings, in Docker's syntax.

use nova_model::MIN_CONTAINER_MEMORY_MIB;
use nova_proto::container::{ContainerOptions, ExtraHost, SysctlKind, Ulimit};

use super::ports::parse_host_ip;
use super::reasons::{Ignored, Refusal, SettingError, invalid};

/// Parses `ALL` or a capability such as `chown`, and returns its canonical name.
pub fn parse_capability(text: &str) -> Result<String, SettingError> {
    nova_model::parse_capability(text).map_err(|_| invalid(format!("{text:?} is not ALL or in capabilities(7)")))
}

/// Applies a value of `--security-opt`. Returns the reason if it has no effect.
pub fn apply_security_option(options: &mut ContainerOptions, text: &str) -> Result<Option<Ignored>, SettingError> {
    match text.split_once(['=', ':']).unwrap_or((text, "true")) {
        ("no-new-privileges", value) => options.no_new_privileges = parse_bool(value.trim())?,
        // These name the confinement that a container has without the option.
        ("seccomp", "builtin") | ("apparmor", "docker-default") | ("writable-cgroups", "false") => {}
        ("seccomp" | "apparmor" | "systempaths", "unconfined") | ("label", "disable") | ("writable-cgroups", _) => {
            return Ok(Some(Ignored::Unconfined));
        }
        ("seccomp" | "apparmor" | "label", _) => return Err(Refusal::SecurityProfile.into()),
        _ => return Err(invalid("expected no-new-privileges, seccomp=, apparmor=, label= or systempaths=")),
    }

    Ok(None)
}

/// Parses `NAME=SOFT[:HARD]`.
pub fn parse_ulimit(text: &str) -> Result<Ulimit, SettingError> {
    let malformed = || invalid("expected NAME=SOFT[:HARD], such as nofile=1024:4096");
    let (name, values) = text.split_once('=').ok_or_else(malformed)?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));

    let soft = soft.parse().map_err(|_| malformed())?;
    let hard = hard.parse().map_err(|_| malformed())?;
    ulimit(name, soft, hard)
}

/// Builds a ulimit from Docker's values, of which negative ones mean unlimited.
fn ulimit(name: &str, soft: i64, hard: i64) -> Result<Ulimit, SettingError> {
    let name = name.parse().map_err(|_| invalid(format!("{name:?} is not a ulimit, such as nofile or memlock")))?;
    let soft = u64::try_from(soft).unwrap_or(u64::MAX);
    let hard = u64::try_from(hard).unwrap_or(u64::MAX);

    if soft > hard {
        return Err(invalid("the soft limit exceeds the hard limit; lower it"));
    }
    Ok(Ulimit { name, soft, hard })
}

/// Parses `NAME=VALUE`.
pub fn parse_sysctl(text: &str) -> Result<(String, String), SettingError> {
    let (name, value) = text.split_once('=').ok_or_else(|| invalid("expected NAME=VALUE"))?;
    SysctlKind::from_name(name.trim()).ok_or(Refusal::Sysctl)?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

/// Parses `NAME:ADDRESS` or `NAME=ADDRESS`. The address may be `host-gateway`.
pub fn parse_extra_host(text: &str) -> Result<ExtraHost, SettingError> {
    let (name, address) =
        text.split_once(['=', ':']).ok_or_else(|| invalid("expected NAME:IP or NAME:host-gateway"))?;
    let address = if address == "host-gateway" { None } else { Some(parse_host_ip(address)?) };
    Ok(ExtraHost { name: name.to_owned(), address })
}

/// Checks the mode of a PID, IPC, UTS, user or cgroup namespace.
pub fn check_namespace(mode: &str) -> Result<(), Refusal> {
    if matches!(mode, "" | "private" | "shareable") { Ok(()) } else { Err(Refusal::SharedNamespace) }
}

/// Parses a size with Docker's binary units, and returns it in bytes.
pub fn parse_size(text: &str) -> Result<u64, SettingError> {
    let malformed = || invalid("expected a size such as 64m or 2g");

    let text = text.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number: f64 = number.trim_end().parse().map_err(|_| malformed())?;
    let unit = unit.trim_end_matches(['i', 'b']);
    let power = ["", "k", "m", "g", "t"].iter().position(|known| unit == *known).ok_or_else(malformed)?;

    let bytes = number * 1024f64.powi(power as i32);
    if (0.0..i64::MAX as f64).contains(&bytes) { Ok(bytes.ceil() as u64) } else { Err(malformed()) }
}

/// Parses a memory limit, and returns it in MiB.
pub fn parse_memory(text: &str) -> Result<u64, SettingError> {
    match parse_size(text)?.div_ceil(1 << 20) {
        mib @ MIN_CONTAINER_MEMORY_MIB.. => Ok(mib),
        _ => Err(invalid(format!("expected a size of at least {MIN_CONTAINER_MEMORY_MIB}m, such as 2g"))),
    }
}

/// Parses a number of processes. As under Docker, -1 means the same as 0: no limit.
pub fn parse_pids_limit(text: &str) -> Result<u64, SettingError> {
    if text == "-1" {
        return Ok(0);
    }
    text.parse().map_err(|_| invalid("expected a number of processes, or -1 for no limit"))
}

/// Parses a number of CPUs, and returns it in thousandths.
pub fn parse_cpus(text: &str) -> Result<u64, SettingError> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.01..=255.0).contains(&cpus) => Ok((cpus * 1000.0).round() as u64),
        _ => Err(invalid("expected a number from 0.01 to 255")),
    }
}

pub(super) fn parse_bool(text: &str) -> Result<bool, SettingError> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(invalid(format!("{text:?} is not true or false"))),
    }
}
