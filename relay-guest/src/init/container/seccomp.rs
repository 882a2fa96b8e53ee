//! The seccomp profile of every container. A syscall profile, if there is one, applies in addition.

use nix::libc::{AF_ALG, AF_VSOCK, CLONE_NEWUSER, ENOSYS};
use nova_proto::syscalls::never::ALWAYS_DENIED;
use serde_json::{Value, json};

/// Syscalls that syscall profiles deny but Docker allows. Debuggers need them, and they end at the PID namespace.
const DEBUGGING: [&str; 4] = ["ptrace", "process_vm_readv", "process_vm_writev", "modify_ldt"];
/// Further syscalls that Docker denies and that do not already need a capability.
const ALSO_DENIED: [&str; 11] = [
    "syslog",
    "fanotify_init",
    "quotactl",
    "quotactl_fd",
    "migrate_pages",
    "move_pages",
    "vmsplice",
    "uselib",
    "ustat",
    "sysfs",
    // The address family is in memory, where seccomp cannot read it.
    "socketcall",
];
/// Syscalls that a nested container may use. The kernel still requires `CAP_SYS_ADMIN`, which the container has only in
/// its own user namespaces.
const NESTING: [&str; 13] = [
    "unshare",
    "setns",
    "mount",
    "umount2",
    "pivot_root",
    "open_tree",
    "open_tree_attr",
    "move_mount",
    "fsopen",
    "fsconfig",
    "fsmount",
    "fspick",
    "mount_setattr",
];

/// Returns `linux.seccomp` of the runtime's configuration.
pub(super) fn profile(is_nested: bool) -> Value {
    let mut denied: Vec<_> = ALWAYS_DENIED.iter().map(|call| call.name).chain(ALSO_DENIED).collect();
    denied.retain(|name| !DEBUGGING.contains(name));

    // The kernel ignores the upper 32 bits of the argument, so an exact comparison could be bypassed.
    let deny_family = |family| deny_masked("socket", u32::MAX.into(), family);
    let mut rules = vec![
        // Only the relay and `nova-init` may talk to the host.
        deny_family(AF_VSOCK),
        // A frequent source of kernel vulnerabilities.
        deny_family(AF_ALG),
        // Its flags are in memory. On ENOSYS, libc falls back to `clone`.
        deny_as_missing("clone3"),
    ];

    if is_nested {
        // OCI runtimes go without a keyring only if the kernel has none.
        denied.retain(|name| !NESTING.contains(name) && *name != "keyctl");
        rules.push(deny_as_missing("keyctl"));
    } else {
        // All other namespaces need `CAP_SYS_ADMIN`, which a user namespace would grant.
        rules.push(deny_masked("clone", CLONE_NEWUSER.into(), CLONE_NEWUSER));
    }
    rules.push(json!({"names": denied, "action": "SCMP_ACT_ERRNO"}));

    json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": [if cfg!(target_arch = "aarch64") { "SCMP_ARCH_ARM" } else { "SCMP_ARCH_X86" }],
        "syscalls": rules,
    })
}

fn deny_as_missing(name: &str) -> Value {
    json!({"names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS})
}

/// Denies a syscall if the bits of `mask` in its first argument equal `value`.
fn deny_masked(name: &str, mask: i64, value: i32) -> Value {
    let condition = json!({"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
    json!({"names": [name], "action": "SCMP_ACT_ERRNO", "args": [condition]})
}
