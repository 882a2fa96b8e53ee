//! The flags of `nova run`. They follow Docker wherever Docker has them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use nova_local::names;
use nova_model::spec::{GuestSpec, HealthcheckSpec, MountSpec, SpecError};
use nova_proto::container::ContainerOptions;
use nova_proto::local::{ExposedPort, PublishedPort, Workload};
use nova_proto::spec::Runtime;

use crate::image::{PullPolicy, parse_platform};
use crate::repo::RepoArg;
use crate::rules::RuleArgs;

/// Options of `-v` that have no effect, as under Docker on Linux without SELinux.
pub(crate) const INERT_MOUNT_OPTIONS: [&str; 5] = ["z", "Z", "cached", "delegated", "consistent"];
/// Fields of a pod spec, each with the flag and the Compose key that set it.
const FIELD_NAMES: &[(&[&str], &str, &str)] = &[
    (&["guest", "command"], "the command", "command"),
    (&["guest", "entrypoint"], "--entrypoint", "entrypoint"),
    (&["guest", "env"], "--env", "environment"),
    (&["guest", "healthcheck", "test"], "--health-cmd", "healthcheck.test"),
    (&["guest", "healthcheck"], "--health-*", "healthcheck"),
    (&["guest", "memory_mib"], "--memory", "mem_limit"),
    (&["guest", "millicpus"], "--cpus", "cpus"),
    (&["guest", "mounts"], "--volume or --tmpfs", "volumes or tmpfs"),
    (&["guest", "nested"], "--nested", "nested"),
    (&["guest", "pids_limit"], "--pids-limit", "pids_limit"),
    (&["guest", "restart"], "--restart", "restart"),
    (&["guest", "stop_signal"], "--stop-signal", "stop_signal"),
    (&["guest", "stop_timeout_s"], "--stop-timeout", "stop_grace_period"),
    (&["guest", "timeout_s"], "--timeout", "timeout"),
    (&["guest", "user"], "--user", "user"),
    (&["guest", "workdir"], "--workdir", "working_dir"),
    (&["ports"], "--expose", "expose"),
];

#[derive(clap::Args)]
#[command(override_usage = "nova run [OPTIONS] IMAGE [--] [COMMAND]...")]
pub(crate) struct RunArgs {
    /// The image (a registry name, oci:DIR or an archive), then the command
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    image_and_command: Vec<String>,
    /// Name of the workload, and its host name for other workloads
    #[arg(long, value_parser = names::parse)]
    name: Option<String>,
    /// Attach metadata to the workload
    #[arg(short, long, value_name = "KEY[=VALUE]", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Run in the background and print the name
    #[arg(short, long)]
    pub(super) detach: bool,
    /// Remove the workload and its anonymous volumes when it exits
    #[arg(long)]
    pub(super) rm: bool,
    /// Keep standard input open
    #[arg(short, long)]
    pub(super) interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    pub(super) tty: bool,
    /// When to pull the image
    #[arg(long, value_enum, default_value_t, value_name = "WHEN")]
    pub(super) pull: PullPolicy,
    /// Only this host's platform is accepted
    #[arg(long = "platform", value_name = "PLATFORM", value_parser = parse_platform)]
    _platform: Option<String>,

    #[command(flatten, next_help_heading = "Network")]
    pub(super) rules: RuleArgs,
    /// Publish a port, on 127.0.0.1 unless an address is given
    #[arg(short, long, value_name = "[[IP:]HOST_PORT:]PORT", value_parser = parse_published)]
    publish: Vec<PublishedPort>,
    /// Offer a port to workloads that --allow this one
    #[arg(long, value_name = "PORT[/http|/grpc]", value_parser = parse_exposed)]
    expose: Vec<ExposedPort>,
    /// Maximum open connections; one client can hold all but 160 [default: 4096]
    #[arg(long, value_name = "NUMBER", value_parser = nova_model::parse_max_connections)]
    max_connections: Option<u64>,

    /// Set a variable, or pass on nova's own
    #[arg(short, long, value_name = "NAME[=VALUE]", help_heading = "Container")]
    pub(super) env: Vec<String>,
    /// Read variables from a file
    #[arg(long, value_name = "FILE", help_heading = "Container")]
    pub(super) env_file: Vec<PathBuf>,
    /// Working directory
    #[arg(short, long, value_name = "DIR", help_heading = "Container")]
    workdir: Option<String>,
    /// User and group, as names or numbers
    #[arg(short, long, value_name = "USER[:GROUP]", help_heading = "Container")]
    user: Option<String>,
    /// Replace the image's entrypoint and command
    #[arg(long, value_name = "PROGRAM", help_heading = "Container")]
    entrypoint: Option<String>,
    /// Mount a host path or a named volume
    #[arg(short, long, value_name = "SOURCE:TARGET[:ro]", value_parser = parse_volume, help_heading = "Container")]
    pub(crate) volume: Vec<MountSpec>,
    /// Copy a Git working tree to /work or TARGET; see `nova fetch`
    #[arg(long, value_name = "PATH[:TARGET]", help_heading = "Container")]
    pub(super) repo: Option<RepoArg>,
    /// Mount an empty tmpfs
    #[arg(long, value_name = "TARGET", value_parser = parse_tmpfs, help_heading = "Container")]
    tmpfs: Vec<MountSpec>,
    /// Make the root file system read-only
    #[arg(long, help_heading = "Container")]
    read_only: bool,
    /// no, on-failure[:RETRIES], always or unless-stopped
    #[arg(long, value_name = "POLICY", help_heading = "Container")]
    restart: Option<String>,
    /// Signal that stops the workload
    #[arg(long, value_name = "SIGNAL", help_heading = "Container")]
    stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL [default: 10]
    #[arg(long, value_name = "SECONDS", help_heading = "Container")]
    stop_timeout: Option<u64>,
    /// Stop the workload after this time, such as 90s or 2h, with exit code 124
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, help_heading = "Container")]
    timeout: Option<u64>,
    /// Run an init as PID 1, which forwards signals and reaps orphans
    #[arg(long, help_heading = "Container")]
    init: bool,

    /// Memory limit, such as 512m or 2g [default for microVMs: 2g]
    #[arg(short, long, value_name = "SIZE", value_parser = parse_memory, help_heading = "Isolation")]
    memory: Option<u64>,
    /// Number of CPUs, such as 0.5 or 2 [default for microVMs: 2]
    #[arg(long, value_name = "NUMBER", value_parser = parse_cpus, help_heading = "Isolation")]
    cpus: Option<u64>,
    /// Maximum processes and threads, or -1 for no limit [default: 4096]
    #[arg(long, value_name = "NUMBER", value_parser = parse_pids_limit, help_heading = "Isolation")]
    #[arg(allow_negative_numbers = true)]
    pids_limit: Option<u64>,
    /// `container` shares the host's kernel, and is weaker
    #[arg(long, value_name = "KIND", value_parser = isolation_parser(), help_heading = "Isolation")]
    isolation: Option<Runtime>,
    /// Without KVM, emulate the microVM, which is not a security boundary [env: NOVA_ALLOW_EMULATION=1]
    #[arg(long, help_heading = "Isolation")]
    pub(super) allow_emulation: bool,
    /// Permit user namespaces and FUSE in the microVM, as for bubblewrap
    #[arg(long, help_heading = "Isolation")]
    nested: bool,
    /// Keep its keys and secrets in a supervisor of its own
    #[arg(long, help_heading = "Isolation")]
    dedicated: bool,
    /// Record its syscalls for `nova profile approve`
    #[arg(long, help_heading = "Isolation")]
    record: bool,

    #[command(flatten, next_help_heading = "Health check")]
    health: HealthArgs,
}

#[derive(clap::Args)]
struct HealthArgs {
    /// Shell command that checks the workload
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// Time between checks [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    health_interval: Option<u64>,
    /// Time after which a check has failed [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    health_timeout: Option<u64>,
    /// Initial time in which failures do not count
    #[arg(long, value_name = "TIME", value_parser = parse_millis)]
    health_start_period: Option<u64>,
    /// Failures until the workload is unhealthy [default: 3]
    #[arg(long, value_name = "NUMBER")]
    health_retries: Option<u64>,
    /// Disable the image's health check
    #[arg(long, conflicts_with = "health_cmd")]
    no_healthcheck: bool,
}

impl RunArgs {
    /// Returns the workload that the flags describe, without its environment and rules, which depend on the host.
    pub(super) fn to_workload(&self) -> anyhow::Result<Workload> {
        let (image_name, command) = self.image_and_command.split_first().context("no image was given")?;
        let options = ContainerOptions {
            read_only: self.read_only,
            stop_timeout_s: self.stop_timeout,
            millicpus: self.cpus,
            pids_limit: self.pids_limit,
            init: self.init,
            nested: self.nested,
            timeout_s: self.timeout,
            ..ContainerOptions::default()
        };

        let guest = GuestSpec {
            command: command.strip_prefix(&["--".to_owned()]).unwrap_or(command).to_vec(),
            entrypoint: match self.entrypoint.as_deref() {
                Some("") => Some(Vec::new()),
                Some(program) => Some(vec![program.to_owned()]),
                None => None,
            },
            workdir: self.workdir.clone(),
            user: self.user.clone(),
            memory_mib: self.memory,
            tty: self.tty,
            stdin: self.interactive,
            attach: !self.detach,
            mounts: self.volume.iter().chain(&self.tmpfs).cloned().collect(),
            restart: self.restart.clone(),
            stop_signal: self.stop_signal.clone(),
            healthcheck: self.health.to_spec(),
            runtime: self.isolation,
            record_syscalls: self.record,
            options,
            ..GuestSpec::default()
        };

        Ok(Workload {
            name: self.name.clone().unwrap_or_default(),
            labels: self.label.iter().cloned().collect(),
            image_name: image_name.clone(),
            guest,
            exposed: self.expose.clone(),
            published: self.publish.clone(),
            max_connections: self.max_connections,
            is_dedicated: self.dedicated,
            auto_remove: self.rm,
            ..Workload::default()
        })
    }
}

impl HealthArgs {
    fn to_spec(&self) -> Option<HealthcheckSpec> {
        let spec = HealthcheckSpec {
            test: match &self.health_cmd {
                Some(command) => vec!["CMD-SHELL".to_owned(), command.clone()],
                None if self.no_healthcheck => vec!["NONE".to_owned()],
                None => Vec::new(),
            },
            interval_ms: self.health_interval,
            timeout_ms: self.health_timeout,
            start_period_ms: self.health_start_period,
            retries: self.health_retries,
        };

        if spec == HealthcheckSpec::default() { None } else { Some(spec) }
    }
}

/// Describes the validation errors of `workload` in terms of its flags or Compose keys.
pub(super) fn explain(error: &SpecError, workload: &Workload) -> String {
    let mut lines = Vec::new();
    for field in error.fields() {
        let Some((_, flag, key)) = FIELD_NAMES.iter().find(|(path, ..)| field.is_within(path)) else {
            lines.push(field.to_string());
            continue;
        };

        let name = if workload.project.is_some() { key } else { flag };
        lines.push(format!("{name}: {}; {}", field.cause, field.remedy));
    }

    lines.join("\n  ")
}

/// Parses `KEY[=VALUE]`. As under Docker, an absent value is empty.
pub(crate) fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("", _) => Err("the key is empty; write KEY or KEY=VALUE"),
        (key, value) => Ok((key.to_owned(), value.to_owned())),
    }
}

/// Parses a duration such as `1m30s`, and returns it in milliseconds.
pub(crate) fn parse_millis(text: &str) -> Result<u64, humantime::DurationError> {
    let duration = humantime::parse_duration(text)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a duration or a number of seconds, and returns it in seconds, rounded up.
fn parse_timeout(text: &str) -> Result<u64, humantime::DurationError> {
    text.parse().or_else(|_| Ok(parse_millis(text)?.div_ceil(1000)))
}

/// Lists the values for the help and for completions.
fn isolation_parser() -> impl TypedValueParser<Value = Runtime> {
    PossibleValuesParser::new(["microvm", "container"]).try_map(|text| parse_isolation(&text))
}

pub(crate) fn parse_isolation(text: &str) -> Result<Runtime, &'static str> {
    match text {
        "microvm" => Ok(Runtime::Microvm),
        "container" => Ok(Runtime::Container),
        _ => Err("expected one of microvm, container"),
    }
}

pub(crate) fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err(format!("{text:?} is not a port from 1 to 65535")),
        Ok(port) => Ok(port),
    }
}

/// Parses the host's side of a published port. If it is empty or 0, the node chooses one.
pub(crate) fn parse_host_port(text: &str) -> Result<u16, String> {
    if matches!(text, "" | "0") { Ok(0) } else { parse_port(text) }
}

pub(crate) fn parse_host_ip(text: &str) -> Result<IpAddr, String> {
    text.trim_matches(['[', ']']).parse().map_err(|_| format!("{text:?} is not an IP address"))
}

/// Parses `-p`. An absent host port is 0, and is chosen later.
pub(crate) fn parse_published(text: &str) -> Result<PublishedPort, String> {
    if text.ends_with("/udp") {
        return Err("only TCP ports are supported".to_owned());
    }

    let mut fields = text.strip_suffix("/tcp").unwrap_or(text).rsplitn(3, ':');
    let target = parse_port(fields.next().unwrap_or_default())?;
    let port = parse_host_port(fields.next().unwrap_or_default())?;
    let ip = match fields.next() {
        Some(ip) => parse_host_ip(ip)?,
        None => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };

    Ok(PublishedPort { listen: SocketAddr::new(ip, port), target })
}

pub(crate) fn parse_exposed(text: &str) -> Result<ExposedPort, String> {
    match text.split_once('/').unwrap_or((text, "tcp")) {
        (port, protocol @ ("tcp" | "http" | "grpc")) => {
            Ok(ExposedPort { port: parse_port(port)?, protocol: protocol.to_owned() })
        }
        _ => Err("the protocol must be tcp, http or grpc".to_owned()),
    }
}

/// Parses `-v`. An anonymous volume has an empty name, and a host path is still relative.
pub(crate) fn parse_volume(text: &str) -> Result<MountSpec, String> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, "rw"),
        [source, target] if !source.is_empty() => (source, target, "rw"),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err("expected SOURCE:TARGET, optionally followed by :ro or :rw".to_owned()),
    };

    let read_only = match options.split(',').filter(|it| !INERT_MOUNT_OPTIONS.contains(it)).collect::<Vec<_>>()[..] {
        [] | ["rw"] => false,
        ["ro"] => true,
        _ => return Err(format!("the options {options:?} are not supported; use ro or rw")),
    };

    let mut mount = MountSpec { read_only, ..parse_tmpfs(target)? };
    if source.contains('/') || source.starts_with(['.', '~']) {
        mount.host_path = Some(source.to_owned());
    } else {
        mount.volume = Some(source.to_owned());
    }

    Ok(mount)
}

pub(crate) fn parse_tmpfs(target: &str) -> Result<MountSpec, String> {
    if !target.starts_with('/') || target.contains(':') {
        return Err(format!("the target {target:?} must be an absolute path, without options"));
    }
    Ok(MountSpec { target: target.to_owned(), ..MountSpec::default() })
}

/// Parses a size with Docker's binary units, and returns it in MiB.
pub(crate) fn parse_memory(text: &str) -> Result<u64, &'static str> {
    const INVALID: &str = "expected a size of at least 128m, such as 2g";

    let text = text.to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number: f64 = number.parse().map_err(|_| INVALID)?;
    let unit = unit.trim_end_matches(['i', 'b']);
    let power = ["", "k", "m", "g", "t"].iter().position(|known| unit == *known).ok_or(INVALID)?;

    let mib = number * 1024f64.powi(power as i32 - 2);
    if mib >= 128.0 { Ok(mib.ceil() as u64) } else { Err(INVALID) }
}

/// Parses a number of processes. As under Docker, -1 means the same as 0: no limit.
pub(crate) fn parse_pids_limit(text: &str) -> Result<u64, &'static str> {
    if text == "-1" {
        return Ok(0);
    }
    text.parse().map_err(|_| "expected a number of processes, or -1 for no limit")
}

/// Parses a number of CPUs, and returns it in thousandths.
pub(crate) fn parse_cpus(text: &str) -> Result<u64, &'static str> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.01..=255.0).contains(&cpus) => Ok((cpus * 1000.0).round() as u64),
        _ => Err("expected a number from 0.01 to 255"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_on_loopback_by_default() {
        for (text, listen, target) in [
            ("80", "127.0.0.1:0", 80),
            ("8080:80/tcp", "127.0.0.1:8080", 80),
            ("0.0.0.0:8080:80", "0.0.0.0:8080", 80),
            ("[::1]::80", "[::1]:0", 80),
        ] {
            assert_eq!(parse_published(text), Ok(PublishedPort { listen: listen.parse().unwrap(), target }));
        }
        for text in ["", "0", "53:53/udp", "host:80:80", "80-90:80-90", "70000:80"] {
            assert!(parse_published(text).is_err(), "{text}");
        }
    }

    #[test]
    fn distinguishes_paths_from_volumes() {
        let source = |text| parse_volume(text).map(|mount| (mount.host_path, mount.volume, mount.read_only));
        assert_eq!(source(".:/src:cached"), Ok((Some(".".into()), None, false)));
        assert_eq!(source("a/b:/src:z,ro"), Ok((Some("a/b".into()), None, true)));
        assert_eq!(source("data:/data:rw"), Ok((None, Some("data".into()), false)));
        assert_eq!(source("/data"), Ok((None, Some(String::new()), false)));

        for text in [":/data", "data:relative", "data", ".:/src:rshared", ".:/src:ro,rw"] {
            assert!(source(text).is_err(), "{text}");
        }
    }

    #[test]
    fn attaches_labels() {
        use clap::{Args, FromArgMatches};

        let command = RunArgs::augment_args(clap::Command::new("run"));
        let matches = command.get_matches_from(["run", "-l", "a=old", "-l", "a=b=c", "--label", "bare", "image"]);
        let workload = RunArgs::from_arg_matches(&matches).unwrap().to_workload().unwrap();

        assert_eq!(serde_json::json!(workload.labels), serde_json::json!({"a": "b=c", "bare": ""}));
        assert!(parse_label("=value").is_err());
    }

    #[test]
    fn parses_docker_sizes() {
        assert_eq!(["512m", "1.5G", "2GiB", "268435456"].map(parse_memory), [Ok(512), Ok(1536), Ok(2048), Ok(256)]);
        assert!(["512", "6m", "m", "1x", "-1g"].map(parse_memory).iter().all(Result::is_err));
    }
}
