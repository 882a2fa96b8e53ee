//! The flags of `nova run`. They follow Docker wherever Docker has them.

use std::path::PathBuf;

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use nova_local::compat::{
    Ignored, SettingError, is_udp, parse_cpus, parse_exposed, parse_memory, parse_mount, parse_pids_limit,
    parse_published, parse_tmpfs, parse_volume,
};
use nova_local_api::{ExposedPort, PublishedPort, WorkloadSpec};
use nova_local_client::values::{parse_isolation, parse_millis};
use nova_model::spec::{GuestSpec, HealthcheckSpec, MountSpec};
use nova_proto::container::ContainerOptions;
use nova_proto::guest::SyntheticRange;
use nova_proto::spec::Runtime;
use nova_registry::{PullPolicy, parse_platform};

use super::networks::{ContainerName, NetworkArgs, parse_name};
use super::settings::SettingArgs;
use crate::repo::RepoArg;
use crate::rules::{self, RuleArgs};
use crate::{node, output, terminal};

const EXAMPLES: &str = "Examples:
  nova run --rm -it debian:12 bash
  nova run --rm --preset pypi python:3.13 pip install requests
  nova run -it --name fix --repo . --preset npm node:22 bash
  nova run -d --name web -p 8080:80 --allow api.example.com nginx

For more on --allow, --preset and --secret, run `nova help run`.";

/// The value of `--publish` or `--expose`.
#[derive(Clone)]
enum PortRange<T> {
    Tcp(Vec<T>),
    /// The flag's text, for the warning.
    Udp(String),
}

#[derive(clap::Args)]
#[command(override_usage = "nova run [OPTIONS] IMAGE [--] [COMMAND]...", disable_help_flag = true)]
#[command(after_help = format!("{}\n\n{EXAMPLES}", rules::help()))]
pub(crate) struct RunArgs {
    /// The image (a registry name, oci:DIR or an archive), then the command
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    image_and_command: Vec<String>,
    /// Name of the workload, and its host name for other workloads
    #[arg(long, value_parser = parse_name)]
    name: Option<ContainerName>,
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
    #[arg(long, value_parser = pull_policy_parser(), default_value = "missing", value_name = "WHEN")]
    pub(super) pull: PullPolicy,
    /// Only this host's platform is accepted
    #[arg(long = "platform", value_name = "PLATFORM", value_parser = parse_platform)]
    _platform: Option<String>,
    /// Print help
    #[arg(long = "help", action = clap::ArgAction::HelpShort)]
    _help: Option<bool>,

    #[command(flatten, next_help_heading = "Network")]
    pub(super) rules: RuleArgs,
    #[command(flatten)]
    pub(super) networks: NetworkArgs,
    /// Publish a port or range, on 127.0.0.1 unless an address is given
    #[arg(short, long, value_name = "[[IP:]HOST_PORT:]PORT", value_parser = parse_publish_flag)]
    publish: Vec<PortRange<PublishedPort>>,
    /// Offer a port or range to workloads that --allow this one
    #[arg(long, value_name = "PORT[/http|/grpc]", value_parser = parse_expose_flag)]
    expose: Vec<PortRange<ExposedPort>>,
    /// Maximum open connections; one client can hold all but 160 [default: 4096]
    #[arg(long, value_name = "NUMBER", value_parser = nova_model::parse_max_connections)]
    max_connections: Option<u64>,
    /// Resolve host names into this range [default: 198.18.0.0/15]
    #[arg(long, value_name = "CIDR")]
    synthetic_range: Option<SyntheticRange>,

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
    /// Mount with Docker's long syntax: type=,source=,target=
    #[arg(long, value_name = "FIELDS", value_parser = parse_mount, help_heading = "Container")]
    pub(super) mount: Vec<MountSpec>,
    /// Mount the volumes and host paths of another workload
    #[arg(long, value_name = "NAME[:ro]", help_heading = "Container")]
    pub(super) volumes_from: Vec<String>,
    /// Copy a Git working tree to /work or TARGET; see `nova fetch`
    #[arg(long, value_name = "PATH[:TARGET]", help_heading = "Container")]
    pub(super) repo: Option<RepoArg>,
    /// Mount an empty tmpfs, with options such as size=64m,exec
    #[arg(long, value_name = "TARGET[:OPTIONS]", value_parser = parse_tmpfs, help_heading = "Container")]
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
    #[command(flatten, next_help_heading = "Container")]
    settings: SettingArgs,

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
    pub(super) fn mounts(&self) -> impl Iterator<Item = &MountSpec> {
        self.volume.iter().chain(&self.mount).chain(&self.tmpfs)
    }

    /// Returns the workload that the flags describe, without its environment and rules, which depend on the host.
    pub(super) fn to_workload(&self) -> anyhow::Result<WorkloadSpec> {
        let (image_name, command) = self.image_and_command.split_first().context("no image was given")?;
        let (settings, warnings) = self.settings.to_options()?;
        node::print_notes(warnings);

        let options = ContainerOptions {
            read_only: self.read_only,
            stop_timeout_s: self.stop_timeout,
            millicpus: self.cpus,
            pids_limit: self.pids_limit,
            init: self.init,
            nested: self.nested,
            timeout_s: self.timeout,
            host_term: self.tty.then(terminal::host_term),
            ..settings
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
            mounts: self.mounts().cloned().collect(),
            restart: self.restart.clone(),
            synthetic_range: self.synthetic_range,
            stop_signal: self.stop_signal.clone(),
            healthcheck: self.health.to_spec(),
            runtime: self.isolation,
            record_syscalls: self.record,
            options,
            ..GuestSpec::default()
        };

        Ok(WorkloadSpec {
            name: self.name.as_ref().map(|name| name.workload.clone()).unwrap_or_default(),
            service: self.name.as_ref().and_then(|name| name.names.clone()),
            labels: self.label.iter().cloned().collect(),
            image_name: image_name.clone(),
            guest,
            exposed: tcp_ports("--expose", &self.expose),
            published: tcp_ports("--publish", &self.publish),
            max_connections: self.max_connections,
            is_dedicated: self.dedicated,
            auto_remove: self.rm,
            ..WorkloadSpec::default()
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

/// Returns the TCP ports of a flag, and warns of the others.
fn tcp_ports<T: Clone>(flag: &str, ranges: &[PortRange<T>]) -> Vec<T> {
    let mut ports = Vec::new();
    for range in ranges {
        match range {
            PortRange::Tcp(range) => ports.extend_from_slice(range),
            PortRange::Udp(text) => output::note(&format!("nova: warning: {flag} {text} {}", Ignored::InboundUdp)),
        }
    }

    ports
}

fn parse_publish_flag(text: &str) -> Result<PortRange<PublishedPort>, SettingError> {
    if is_udp(text) { Ok(PortRange::Udp(text.to_owned())) } else { parse_published(text).map(PortRange::Tcp) }
}

fn parse_expose_flag(text: &str) -> Result<PortRange<ExposedPort>, SettingError> {
    if is_udp(text) { Ok(PortRange::Udp(text.to_owned())) } else { parse_exposed(text).map(PortRange::Tcp) }
}

/// Parses `KEY[=VALUE]`. As under Docker, an absent value is empty.
fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("", _) => Err("the key is empty; write KEY or KEY=VALUE"),
        (key, value) => Ok((key.to_owned(), value.to_owned())),
    }
}

/// Parses a duration or a number of seconds, and returns it in seconds, rounded up.
fn parse_timeout(text: &str) -> Result<u64, humantime::DurationError> {
    text.parse().or_else(|_| Ok(parse_millis(text)?.div_ceil(1000)))
}

fn pull_policy_parser() -> impl TypedValueParser<Value = PullPolicy> {
    PossibleValuesParser::new(["missing", "always", "never"]).map(|text| match text.as_str() {
        "always" => PullPolicy::Always,
        "never" => PullPolicy::Never,
        _ => PullPolicy::Missing,
    })
}

/// Lists the values for the help and for completions.
fn isolation_parser() -> impl TypedValueParser<Value = Runtime> {
    PossibleValuesParser::new(["microvm", "container"]).try_map(|text| parse_isolation(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_has_valid_examples() {
        let mut command = <RunArgs as clap::Args>::augment_args(clap::Command::new("run"));
        let help = command.render_help().to_string();
        assert!(help.contains("DESTINATION[:PORT]") && help.contains("rubygems"), "{help}");

        let examples: Vec<_> = help.lines().filter_map(|line| line.strip_prefix("  nova ")).collect();
        assert!(!examples.is_empty());

        for example in examples {
            command.try_get_matches_from_mut(example.split(' ')).unwrap();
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
}
