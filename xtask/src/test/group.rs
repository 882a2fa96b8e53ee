//! Test groups. A test belongs to the group of its subject, unless its `#[ignore]` reason names a slow suite.

use std::path::Path;

use anyhow::Context;

use super::prerequisites::HostRequirement::{self, Kata, Root, UserNamespaces};
use super::prerequisites::{Prerequisite, Tier};
use crate::tools::ToolSet::{
    self, Agents, Arm64, Cluster, Collector, Dist, Images, Installation, Interop, Kubernetes, Kvm, Lab, Memcheck,
    Microvm, Namespaces, Nova, Registry, Spire, Switch, Systemd, TokenServers,
};

/// The package of the whole-system tests, which has a module for each front end.
const SYSTEM_TESTS: &str = "tests/e2e";

/// Tests that `--group` selects together.
#[derive(PartialEq)]
pub(super) struct Group {
    pub(super) name: &'static str,
    /// The prerequisites of all of its tests.
    pub(super) needs: Prerequisite,
}

const CORE: Group = subject("core");
/// The other subjects, named after their directories in `frontends`.
const FRONT_ENDS: &[Group] = &[subject("agent"), subject("kubernetes"), subject("local")];

#[rustfmt::skip]
pub(super) const SUITES: &[Group] = &[
    suite("stress",      Tier::Ci,  &[Root, UserNamespaces], &[Namespaces]),
    suite("system",      Tier::Ci,  &[UserNamespaces], &[Namespaces, Lab, Switch]),
    suite("variants",    Tier::All, &[Root, UserNamespaces], &[Namespaces, Lab, Interop, Spire, Switch, Microvm, Nova, Registry]),
    suite("long",        Tier::All, &[UserNamespaces], &[Namespaces, Lab, Interop]),
    suite("memcheck",    Tier::All, &[Root, UserNamespaces], &[Namespaces, Memcheck]),
    suite("collector",   Tier::All, &[Root], &[Namespaces, Lab, Collector]),
    suite("images",      Tier::All, &[Root], &[Namespaces, Lab, Microvm, Nova, Registry, Images]),
    suite("agents",      Tier::All, &[Root, UserNamespaces], &[Namespaces, Lab, Microvm, Nova, Registry, Agents]),
    suite("containment", Tier::All, &[Root], &[Namespaces, Lab, Microvm]),
    suite("node-vm",     Tier::All, &[Root], &[Namespaces, Lab, Microvm]),
    suite("two-nodes",   Tier::All, &[Root], &[Namespaces, Lab, Interop, Spire, Kubernetes, Cluster]),
    suite("kata",        Tier::All, &[Root, Kata], &[Namespaces, Lab, Interop, Microvm, Nova, Installation, Kubernetes, Cluster, Kvm]),
    suite("package",     Tier::All, &[Root, UserNamespaces], &[Namespaces, Lab, Microvm, Nova, Dist, Systemd, Installation, Collector]),
    suite("platform",    Tier::All, &[Root], &[Namespaces, Lab, Interop, Microvm, Nova, Spire, Switch, Installation, TokenServers]),
    suite("kvm",         Tier::All, &[Root], &[Microvm, Nova, Kvm]),
    suite("arm64",       Tier::All, &[Root], &[Microvm, Arm64]),
    suite("mutations",   Tier::All, &[Root, UserNamespaces], &[Namespaces, Lab, Interop, Microvm, Nova, Registry]),
];

impl Group {
    /// Returns the subjects, and then the suites.
    pub(super) fn all() -> impl Iterator<Item = &'static Self> {
        [&CORE].into_iter().chain(FRONT_ENDS).chain(SUITES)
    }

    pub(super) fn named(name: &str) -> anyhow::Result<&'static Self> {
        Self::all().find(|group| group.name == name).with_context(|| {
            let names: Vec<_> = Self::all().map(|group| group.name).collect();
            format!("unknown test group {name:?}; use one of {}", names.join(", "))
        })
    }

    /// Returns the subject of a test. `package_dir` is relative to the workspace.
    pub(super) fn subject_of(package_dir: &Path, test_name: &str) -> &'static Self {
        for group in FRONT_ENDS {
            let is_own_package = package_dir.starts_with(Path::new("frontends").join(group.name));
            let is_own_module =
                package_dir == Path::new(SYSTEM_TESTS) && test_name.split("::").next() == Some(group.name);
            if is_own_package || is_own_module {
                return group;
            }
        }

        &CORE
    }
}

const fn subject(name: &'static str) -> Group {
    Group { name, needs: Prerequisite { tier: Tier::Default, host: &[], tools: &[] } }
}

const fn suite(name: &'static str, tier: Tier, host: &'static [HostRequirement], tools: &'static [ToolSet]) -> Group {
    Group { name, needs: Prerequisite { tier, host, tools } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_follows_location() {
        for (package_dir, name, expected) in [
            ("supervisor", "local::a", "core"),
            ("frontends/agent/kata", "a", "agent"),
            ("frontends/kubernetes/agent", "a", "kubernetes"),
            ("tests/e2e", "local::a", "local"),
            ("tests/e2e", "demo::a", "core"),
        ] {
            assert_eq!(Group::subject_of(Path::new(package_dir), name).name, expected);
        }
    }
}
