//! Test groups. A test joins one with `#[ignore = "GROUP: needs ..."]`; any other test is `unit` or `integration`.

use std::process::Command;

use anyhow::{Context, ensure};

use self::HostRequirement::{InitialNetwork, Linux, Root, UserNamespaces};
use crate::report;
use crate::tools::ToolSet::{
    self, Agents, Arm64, Cluster, Dist, Docker, Images, Interop, Kubernetes, Kvm, Lab, Memcheck, Microvm, Namespaces,
    Nova, Registry, Spire, Switch, Systemd,
};

/// How much of the suite runs. Each tier includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    Default,
    Ci,
    All,
}

/// Tests with the same prerequisites.
#[derive(PartialEq)]
pub(super) struct Group {
    pub(super) name: &'static str,
    /// The lowest tier that runs it.
    pub(super) tier: Tier,
    pub(super) host: &'static [HostRequirement],
    pub(super) tools: &'static [ToolSet],
}

/// A prerequisite that cannot be installed.
#[derive(PartialEq)]
pub(crate) enum HostRequirement {
    Root,
    UserNamespaces,
    /// The initial network namespace, which rules out most containers.
    InitialNetwork,
    /// Minimum kernel version.
    Linux(u32, u32),
}

#[rustfmt::skip]
pub(super) const GROUPS: &[Group] = &[
    Group { name: "unit",        tier: Tier::Default, host: &[], tools: &[] },
    Group { name: "integration", tier: Tier::Default, host: &[], tools: &[] },
    Group { name: "userns",      tier: Tier::Default, host: &[UserNamespaces], tools: &[Namespaces] },
    Group { name: "kernel",      tier: Tier::Default, host: &[UserNamespaces, Linux(6, 16)], tools: &[Namespaces] },
    Group { name: "host-net",    tier: Tier::Default, host: &[UserNamespaces, InitialNetwork], tools: &[Namespaces] },
    Group { name: "e2e",         tier: Tier::Default, host: &[UserNamespaces], tools: &[Namespaces, Lab] },
    Group { name: "interop",     tier: Tier::Ci,  host: &[UserNamespaces], tools: &[Namespaces, Lab, Interop, Spire] },
    Group { name: "root",        tier: Tier::Ci,  host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Interop] },
    Group { name: "stress",      tier: Tier::Ci,  host: &[Root, UserNamespaces], tools: &[Namespaces] },
    Group { name: "system",      tier: Tier::Ci,  host: &[UserNamespaces], tools: &[Namespaces, Lab, Switch] },
    Group { name: "microvm",     tier: Tier::Ci,  host: &[Root], tools: &[Namespaces, Lab, Microvm] },
    Group { name: "nova",        tier: Tier::Ci,  host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Microvm, Nova, Registry] },
    Group { name: "kubernetes",  tier: Tier::Ci,  host: &[Root], tools: &[Namespaces, Lab, Interop, Kubernetes] },
    Group { name: "variants",    tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Interop, Spire, Switch, Microvm, Nova, Registry] },
    Group { name: "long",        tier: Tier::All, host: &[UserNamespaces], tools: &[Namespaces, Lab, Interop] },
    Group { name: "memcheck",    tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Memcheck] },
    Group { name: "images",      tier: Tier::All, host: &[Root], tools: &[Namespaces, Lab, Microvm, Nova, Registry, Images] },
    Group { name: "agents",      tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Microvm, Nova, Registry, Agents] },
    Group { name: "docker",      tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Microvm, Nova, Registry, Docker] },
    Group { name: "containment", tier: Tier::All, host: &[Root], tools: &[Namespaces, Lab, Microvm] },
    Group { name: "node-vm",     tier: Tier::All, host: &[Root], tools: &[Namespaces, Lab, Microvm] },
    Group { name: "two-nodes",   tier: Tier::All, host: &[Root], tools: &[Namespaces, Lab, Interop, Spire, Kubernetes, Cluster] },
    Group { name: "package",     tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Microvm, Nova, Dist, Systemd] },
    Group { name: "kvm",         tier: Tier::All, host: &[Root], tools: &[Microvm, Nova, Kvm] },
    Group { name: "arm64",       tier: Tier::All, host: &[Root], tools: &[Microvm, Arm64] },
    Group { name: "mutations",   tier: Tier::All, host: &[Root, UserNamespaces], tools: &[Namespaces, Lab, Interop, Microvm, Nova, Registry] },
];

impl Group {
    pub(super) fn named(name: &str) -> anyhow::Result<&'static Self> {
        GROUPS.iter().find(|group| group.name == name).with_context(|| {
            let names: Vec<_> = GROUPS.iter().map(|group| group.name).collect();
            format!("unknown test group {name:?}; use one of {}", names.join(", "))
        })
    }
}

impl HostRequirement {
    /// Fails with the reason if this machine does not qualify.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        match *self {
            Root => ensure!(nix::unistd::geteuid().is_root(), "needs root"),
            UserNamespaces => {
                // AppArmor may allow creating the namespace but deny its capabilities, so the probe mounts something.
                let probe = ["--user", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "true"];
                ensure!(report::quiet(Command::new("unshare").args(probe)).is_ok(), "needs user namespaces");
            }
            // Other network namespaces do not have this sysctl.
            InitialNetwork => {
                ensure!(std::fs::exists("/proc/sys/net/core/netdev_budget")?, "needs the initial network namespace")
            }
            Linux(major, minor) => {
                let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
                let version = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
                ensure!(version.ge([major, minor]), "needs Linux {major}.{minor}");
            }
        }
        Ok(())
    }
}
