//! The less common flags of `docker run`. [`compat`] decides whether each is applied, refused or ignored.

use anyhow::Context;
use nova_local::compat::{self, Ignored, Refusal};
use nova_local_api::Notes;
use nova_proto::container::{ContainerOptions, ExtraHost, Ulimit};

/// Flags that take a value and are always refused.
const REFUSED: [(&[&str], Refusal); 5] = [
    (&["device", "device-cgroup-rule", "gpus"], Refusal::Devices),
    (&["cpuset-cpus", "cpuset-mems"], Refusal::CpuSet),
    (&["device-read-bps", "device-read-iops", "device-write-bps", "device-write-iops"], Refusal::IoLimit),
    (&["storage-opt"], Refusal::StorageLimit),
    (&["cgroup-parent"], Refusal::CgroupParent),
];
/// Flags that take a value and have no effect.
const IGNORED: [(&[&str], Ignored); 6] = [
    (&["dns", "dns-option", "dns-search"], Ignored::Dns),
    (&["cpu-shares", "blkio-weight"], Ignored::Weight),
    (&["memory-reservation"], Ignored::MemoryReservation),
    (&["memory-swap", "memory-swappiness"], Ignored::Swap),
    (&["oom-score-adj"], Ignored::Oom),
    (&["log-driver", "log-opt"], Ignored::Logging),
];
const NAMESPACES: [&str; 5] = ["pid", "ipc", "uts", "userns", "cgroupns"];

#[derive(clap::Args)]
pub(super) struct SettingArgs {
    /// Host name inside the container
    #[arg(short = 'h', long, value_name = "NAME")]
    hostname: Option<String>,
    /// Add a line to /etc/hosts; IP may be host-gateway
    #[arg(long, value_name = "NAME:IP", value_parser = compat::parse_extra_host)]
    add_host: Vec<ExtraHost>,
    /// Add a supplementary group
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Drop a capability, or ALL
    #[arg(long, value_name = "NAME", value_parser = compat::parse_capability)]
    cap_drop: Vec<String>,
    /// Keep a default capability despite --cap-drop
    #[arg(long, value_name = "NAME", value_parser = compat::parse_capability)]
    cap_add: Vec<String>,
    /// no-new-privileges disables setuid programs
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Set a resource limit, such as nofile=1024
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = compat::parse_ulimit)]
    ulimit: Vec<Ulimit>,
    /// Set a network or IPC parameter of the kernel
    #[arg(long, value_name = "NAME=VALUE", value_parser = compat::parse_sysctl)]
    sysctl: Vec<(String, String)>,
    /// Size of /dev/shm
    #[arg(long, value_name = "SIZE", value_parser = compat::parse_size)]
    shm_size: Option<u64>,

    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    privileged: Option<bool>,
    #[arg(long, hide = true)]
    oom_kill_disable: bool,
    #[command(flatten)]
    unsupported: UnsupportedArgs,
}

/// The hidden flags that were given, with their values.
struct UnsupportedArgs(Vec<(&'static str, String)>);

impl SettingArgs {
    /// Returns the options that the flags set, and a warning for each flag that has no effect.
    pub(super) fn to_options(&self) -> anyhow::Result<(ContainerOptions, Notes)> {
        if self.privileged == Some(true) {
            return Err(Refusal::Privileged).context("--privileged");
        }

        let mut notes = self.unsupported.check()?;
        if self.oom_kill_disable {
            notes.push(format!("warning: --oom-kill-disable {}", Ignored::Oom));
        }

        let mut options = ContainerOptions {
            hostnames: self.hostname.iter().cloned().collect(),
            extra_hosts: self.add_host.clone(),
            group_add: self.group_add.clone(),
            cap_add: self.cap_add.clone(),
            cap_drop: self.cap_drop.clone(),
            ulimits: self.ulimit.clone(),
            sysctls: self.sysctl.iter().cloned().collect(),
            shm_size: self.shm_size,
            ..ContainerOptions::default()
        };
        for text in &self.security_opt {
            if let Some(ignored) = compat::apply_security_option(&mut options, text).context("--security-opt")? {
                notes.push(format!("warning: --security-opt {text} {ignored}"));
            }
        }

        Ok((options, notes))
    }
}

impl UnsupportedArgs {
    fn names() -> impl Iterator<Item = &'static str> {
        let refused = REFUSED.into_iter().flat_map(|(names, _)| names);
        let ignored = IGNORED.into_iter().flat_map(|(names, _)| names);
        refused.chain(ignored).copied().chain(NAMESPACES)
    }

    fn check(&self) -> anyhow::Result<Notes> {
        let mut notes = Notes::new();
        for (name, value) in &self.0 {
            if let Some((_, refusal)) = REFUSED.iter().find(|(names, _)| names.contains(name)) {
                return Err(*refusal).context(format!("--{name}"));
            }

            match IGNORED.iter().find(|(names, _)| names.contains(name)) {
                Some((_, ignored)) => notes.push(format!("warning: --{name} {ignored}")),
                None => compat::check_namespace(value).with_context(|| format!("--{name} {value}"))?,
            }
        }

        Ok(notes)
    }
}

impl clap::Args for UnsupportedArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(Self::names().map(|name| {
            clap::Arg::new(name).long(name).hide(true).action(clap::ArgAction::Append).allow_negative_numbers(true)
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for UnsupportedArgs {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Vec::new();
        for name in Self::names() {
            let values = matches.get_many::<String>(name).into_iter().flatten();
            given.extend(values.map(|value| (name, value.clone())));
        }
        Ok(Self(given))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
