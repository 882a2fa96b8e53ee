//! The prerequisites of tests. A test declares them with `#[ignore = "needs A, B and C"]`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use self::HostRequirement::{InitialNetwork, Kata, Linux, Root, UserNamespaces};
use crate::tools::ToolSet::{self, Installation, Interop, Kubernetes, Lab, Microvm, Namespaces, Nova, Registry, Spire};
use crate::{report, setup};

/// How much of the suite runs. Each tier includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    Default,
    Ci,
    All,
}

/// Something that xtask probes, and installs if it can, before it runs a test.
#[derive(PartialEq)]
pub(super) struct Prerequisite {
    /// The lowest tier that provides it.
    pub(super) tier: Tier,
    pub(super) host: &'static [HostRequirement],
    pub(super) tools: &'static [ToolSet],
}

/// A property of the machine, which cannot be installed.
#[derive(PartialEq)]
pub(crate) enum HostRequirement {
    Root,
    UserNamespaces,
    /// The initial network namespace, which rules out most containers.
    InitialNetwork,
    /// Minimum kernel version.
    Linux(u32, u32),
    /// An installation of Kata Containers. No package registry has one.
    Kata,
}

/// The names that a test may use.
#[rustfmt::skip]
pub(super) const PREREQUISITES: &[(&str, Prerequisite)] = &[
    ("user namespaces", Prerequisite { tier: Tier::Default, host: &[UserNamespaces], tools: &[Namespaces] }),
    ("Linux 6.16",      Prerequisite { tier: Tier::Default, host: &[Linux(6, 16)], tools: &[] }),
    ("host network",    Prerequisite { tier: Tier::Default, host: &[InitialNetwork], tools: &[] }),
    ("lab tools",       Prerequisite { tier: Tier::Default, host: &[], tools: &[Lab] }),
    ("root",            Prerequisite { tier: Tier::Ci, host: &[Root], tools: &[Namespaces, Lab] }),
    ("interop tools",   Prerequisite { tier: Tier::Ci, host: &[], tools: &[Namespaces, Lab, Interop] }),
    ("SPIRE",           Prerequisite { tier: Tier::Ci, host: &[], tools: &[Spire] }),
    ("QEMU",            Prerequisite { tier: Tier::Ci, host: &[], tools: &[Microvm] }),
    ("nova tools",      Prerequisite { tier: Tier::Ci, host: &[UserNamespaces], tools: &[Microvm, Nova, Registry] }),
    ("an installation", Prerequisite { tier: Tier::Ci, host: &[], tools: &[Microvm, Nova, Installation] }),
    ("Kubernetes",      Prerequisite { tier: Tier::Ci, host: &[], tools: &[Interop, Kubernetes] }),
];

/// Parses `needs A, B and C`. A remark in parentheses may follow.
pub(super) fn parse(reason: &str) -> anyhow::Result<Vec<&'static Prerequisite>> {
    let list = reason.strip_prefix("needs ").context(r#"write #[ignore = "needs ..."] or #[ignore = "SUITE: ..."]"#)?;
    let list = list.split_once(" (").map_or(list, |(list, _remark)| list);

    list.replace(" and ", ", ").split(", ").map(Prerequisite::named).collect()
}

impl Prerequisite {
    fn named(name: &str) -> anyhow::Result<&'static Self> {
        let (_, prerequisite) = PREREQUISITES.iter().find(|(known, _)| *known == name).with_context(|| {
            let names: Vec<_> = PREREQUISITES.iter().map(|(known, _)| *known).collect();
            format!("unknown prerequisite {name:?}; use one of {}", names.join(", "))
        })?;
        Ok(prerequisite)
    }

    /// Fails with the reason if no installation could provide it on this machine.
    pub(super) fn check_host(&self) -> anyhow::Result<()> {
        self.host.iter().try_for_each(HostRequirement::check)
    }

    /// Fails with the names of the missing tools.
    pub(super) fn check_tools(&self) -> anyhow::Result<()> {
        setup::check(self.tools)
    }

    /// Returns whether a run of `tier` fails without it. CI chooses neither its kernel nor its network namespace.
    pub(super) fn is_mandatory(&self, tier: Tier) -> bool {
        match tier {
            Tier::Default => false,
            Tier::Ci => !matches!(self.host, [Linux(..) | InitialNetwork]),
            Tier::All => true,
        }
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
            Kata => check_kata()?,
        }
        Ok(())
    }
}

fn check_kata() -> anyhow::Result<()> {
    let dir = std::env::var_os("NOVA_KATA_DIR").context("needs Kata; set NOVA_KATA_DIR to its opt/kata")?;
    let dir = Path::new(&dir);
    ensure!(dir.is_absolute(), "needs an absolute path in NOVA_KATA_DIR");

    let shim = dir.join("runtime-rs/bin/containerd-shim-kata-v2");
    ensure!(shim.exists(), "needs {}, from the tarball kata-static", shim.display());
    Ok(())
}
