//! The user, capabilities and system calls of a jailed program.

use anyhow::Context;
use landlock::{Ruleset, RulesetAttr, RulesetCreated, Scope};
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use nova_profile::{
    filter_for_image_tool, filter_for_kata_vmm, filter_for_special_files, filter_for_vmm, filter_for_vsock_client,
};
use rustix::io::Errno;
use rustix::thread::{
    CapabilitiesSecureBits, CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set,
    remove_capability_from_bounding_set, set_capabilities, set_capabilities_secure_bits, set_keep_capabilities,
    set_no_new_privs,
};
use serde::{Deserialize, Serialize};

use super::role::Role;
use crate::confine::install_filter;

/// Maximum heap of a repository tool, in bytes. A few small Git objects can describe a tree of any size.
const MAX_REPOSITORY_HEAP: u64 = 4 << 30;

/// The user and the only group of a jailed program.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Account {
    pub(super) fn with_own_group(uid: u32) -> Self {
        Self { uid, gid: uid }
    }
}

/// Restricts this process, and the program that it executes next, to the needs of `role`.
pub(super) fn drop(role: Role, account: Option<Account>) -> anyhow::Result<()> {
    // A core dump would hold a guest's memory or a supervisor's keys.
    setrlimit(Resource::RLIMIT_CORE, 0, 0).context("failed to disable core dumps")?;

    if role == Role::RepositoryTool {
        // Fails if the limit is already lower.
        let _ = setrlimit(Resource::RLIMIT_DATA, MAX_REPOSITORY_HEAP, MAX_REPOSITORY_HEAP);
        // Git calls access(2), which otherwise ignores the capabilities of any user but root.
        set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP).context("failed to set securebits")?;
    }

    let kept = needed_capabilities(role) & capabilities(None)?.permitted;
    limit_bounding_set(kept).context("failed to limit the capability bounding set")?;
    if let Some(account) = account {
        set_keep_capabilities(true)?;
        become_user(account)
            .with_context(|| format!("cannot switch to user {}: run nova-agent as root", account.uid))?;
    }
    keep_across_exec(kept).context("failed to drop capabilities")?;

    restrict_syscalls(role)
}

fn needed_capabilities(role: Role) -> CapabilitySet {
    match role {
        Role::Vmm | Role::KataVmm | Role::VsockBackend | Role::Monitor | Role::VsockMonitor => CapabilitySet::empty(),
        // The image store is private to the agent's user.
        Role::ImageTool => CapabilitySet::DAC_OVERRIDE,
        // The guest chooses the owners and modes of its files.
        Role::RepositoryTool => CapabilitySet::DAC_OVERRIDE,
        Role::ImageExtractor => {
            CapabilitySet::DAC_OVERRIDE
                | CapabilitySet::CHOWN
                | CapabilitySet::FOWNER
                | CapabilitySet::FSETID
                | CapabilitySet::SETFCAP
        }
        // For published ports below 1024.
        Role::Supervisor => CapabilitySet::NET_BIND_SERVICE,
    }
}

/// Without this, UID 0 of a user namespace would regain all capabilities on `exec`.
fn limit_bounding_set(kept: CapabilitySet) -> rustix::io::Result<()> {
    let all = (0..u64::BITS).map(|number| CapabilitySet::from_bits_retain(1 << number));
    for capability in all.filter(|capability| !kept.contains(*capability)) {
        match remove_capability_from_bounding_set(capability) {
            // The kernel knows no further capabilities.
            Err(Errno::INVAL) => break,
            result => result?,
        }
    }
    Ok(())
}

fn become_user(account: Account) -> nix::Result<()> {
    let uid = Uid::from_raw(account.uid);
    let gid = Gid::from_raw(account.gid);

    setgroups(&[])?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}

fn keep_across_exec(kept: CapabilitySet) -> rustix::io::Result<()> {
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable: kept })?;
    for capability in kept {
        configure_capability_in_ambient_set(capability, true)?;
    }
    set_no_new_privs(true)
}

fn restrict_syscalls(role: Role) -> anyhow::Result<()> {
    match role {
        Role::Vmm | Role::VsockBackend | Role::Monitor => {
            install_filter(filter_for_special_files)?;
            install_filter(filter_for_vmm)
        }
        Role::KataVmm => {
            // It sees the node's processes, among which an ordinary pod can choose the same user.
            restrict_scope(Scope::Signal)?;
            install_filter(filter_for_kata_vmm)?;
            restrict_syscalls(Role::Vmm)
        }
        Role::VsockMonitor => {
            install_filter(filter_for_special_files)?;
            install_filter(filter_for_vsock_client)
        }
        Role::ImageTool | Role::ImageExtractor => {
            install_filter(filter_for_image_tool)?;
            install_filter(filter_for_vmm)
        }
        Role::RepositoryTool => install_filter(filter_for_vmm),
        // Abstract sockets, such as an X server's, belong to the network namespace, which it shares with the host.
        Role::Supervisor => restrict_scope(Scope::AbstractUnixSocket),
    }
}

/// Limits `scope` to this process and its descendants. Does nothing before Linux 6.12.
fn restrict_scope(scope: Scope) -> anyhow::Result<()> {
    let restricted = Ruleset::default().scope(scope).and_then(Ruleset::create).and_then(RulesetCreated::restrict_self);
    restricted.context("failed to apply the Landlock rules")?;
    Ok(())
}
