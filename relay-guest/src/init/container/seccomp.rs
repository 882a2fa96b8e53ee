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

/// Returns `linux.seccomp` of the runtime's configuration.
pub(super) fn profile() -> Value {
    let denied = ALWAYS_DENIED.iter().map(|call| call.name).filter(|name| !DEBUGGING.contains(name));

    // The kernel ignores the upper 32 bits of the argument, so an exact comparison could be bypassed.
    let deny_family = |family| deny_masked("socket", u32::MAX.into(), family);
    json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": if cfg!(target_arch = "x86_64") { &["SCMP_ARCH_X86"][..] } else { &[] },
        "syscalls": [
            {"names": denied.chain(ALSO_DENIED).collect::<Vec<_>>(), "action": "SCMP_ACT_ERRNO"},
            // Only the relay and `nova-init` may talk to the host.
            deny_family(AF_VSOCK),
            // A frequent source of kernel vulnerabilities.
            deny_family(AF_ALG),
            // All other namespaces need `CAP_SYS_ADMIN`, which a user namespace would grant.
            deny_masked("clone", CLONE_NEWUSER.into(), CLONE_NEWUSER),
            // Its flags are in memory. On ENOSYS, libc falls back to `clone`.
            {"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS},
        ],
    })
}

/// Denies a syscall if the bits of `mask` in its first argument equal `value`.
fn deny_masked(name: &str, mask: i64, value: i32) -> Value {
    let condition = json!({"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
    json!({"names": [name], "action": "SCMP_ACT_ERRNO", "args": [condition]})
}
