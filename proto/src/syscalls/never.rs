//! Syscalls that are denied regardless of the profile.
//!
//! The seccomp filter, the guest's forwarder and the node all enforce these tables, so neither a faulty profile nor a
//! compromised node can allow one of these syscalls.

/// `AUDIT_ARCH_X86_64`
pub const X86_64: u32 = 0xc000_003e;
/// `AUDIT_ARCH_AARCH64`
pub const AARCH64: u32 = 0xc000_00b7;
/// First x32 syscall number on x86-64 (`__X32_SYSCALL_BIT`). The x32 ABI exposes the same syscalls with different
/// structures, and filters often overlook it.
pub const X32: u32 = 0x4000_0000;

/// `EPERM`, the errno of a denied syscall.
pub const EPERM: u16 = 1;
/// `ENOSYS`, the errno that makes a syscall appear unimplemented.
pub const ENOSYS: u16 = 38;
/// Placeholder number for a syscall that does not exist on an architecture.
const NONE: u32 = u32::MAX;

/// A syscall name and its number on each supported architecture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamedSyscall {
    /// The name used by the kernel, such as `mount`.
    pub name: &'static str,
    x86_64: u32,
    aarch64: u32,
}

impl NamedSyscall {
    /// Returns the syscall number on `arch`, or `None` if the syscall does not exist there.
    pub fn number(&self, arch: u32) -> Option<u32> {
        let number = match arch {
            X86_64 => self.x86_64,
            AARCH64 => self.aarch64,
            _ => NONE,
        };
        (number != NONE).then_some(number)
    }
}

const fn call(name: &'static str, x86_64: u32, aarch64: u32) -> NamedSyscall {
    NamedSyscall { name, x86_64, aarch64 }
}

/// Syscalls that are denied regardless of their arguments.
pub const ALWAYS_DENIED: [NamedSyscall; 41] = [
    // Changing the file system view would change the meaning of approved paths.
    call("mount", 165, 40),
    call("umount2", 166, 39),
    call("pivot_root", 155, 41),
    call("open_tree", 428, 428),
    call("open_tree_attr", 467, 467),
    call("move_mount", 429, 429),
    call("fsopen", 430, 430),
    call("fsconfig", 431, 431),
    call("fsmount", 432, 432),
    call("fspick", 433, 433),
    call("mount_setattr", 442, 442),
    call("open_by_handle_at", 304, 265),
    // The guest's own restrictions do not apply in other namespaces.
    call("unshare", 272, 97),
    call("setns", 308, 268),
    // Access to the memory and descriptors of other processes, including the shim.
    call("ptrace", 101, 117),
    call("process_vm_readv", 310, 270),
    call("process_vm_writev", 311, 271),
    call("pidfd_getfd", 438, 438),
    call("kcmp", 312, 272),
    // Running code in the kernel, or replacing the kernel.
    call("bpf", 321, 280),
    call("init_module", 175, 105),
    call("finit_module", 313, 273),
    call("delete_module", 176, 106),
    call("create_module", 174, NONE),
    call("kexec_load", 246, 104),
    call("kexec_file_load", 320, 294),
    call("reboot", 169, 142),
    // io_uring operations bypass seccomp.
    call("io_uring_setup", 425, 425),
    call("io_uring_enter", 426, 426),
    call("io_uring_register", 427, 427),
    // Frequent sources of kernel vulnerabilities that apps do not need.
    call("userfaultfd", 323, 282),
    call("perf_event_open", 298, 241),
    call("add_key", 248, 217),
    call("request_key", 249, 218),
    call("keyctl", 250, 219),
    call("modify_ldt", 154, NONE),
    // Hardware access and system administration.
    call("iopl", 172, NONE),
    call("ioperm", 173, NONE),
    call("swapon", 167, 224),
    call("swapoff", 168, 225),
    call("acct", 163, 89),
];

/// A syscall that is denied for certain argument values. The seccomp filter enforces this itself, even if no listener
/// is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyscallGuard {
    /// The guarded syscall.
    pub call: NamedSyscall,
    /// The arguments for which it is denied.
    pub condition: ArgumentCondition,
    /// The errno that it fails with.
    pub errno: u16,
}

/// A condition on a syscall's arguments. Only the low 32 bits are compared, matching how the kernel reads these
/// arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArgumentCondition {
    /// Matches any arguments.
    Always,
    /// Matches if any bit of `mask` is set.
    AnyBit {
        /// Zero-based argument index.
        register: u8,
        /// The bits to test.
        mask: u32,
    },
    /// Matches if the argument equals `value`.
    Equal {
        /// Zero-based argument index.
        register: u8,
        /// The value to compare with.
        value: u32,
    },
}

/// Syscalls that are denied conditionally or with a specific errno.
pub const GUARDS: [SyscallGuard; 4] = [
    // SECCOMP_FILTER_FLAG_NEW_LISTENER: once the shim has exited, an app could approve its own syscalls.
    SyscallGuard {
        call: call("seccomp", 317, 277),
        condition: ArgumentCondition::AnyBit { register: 1, mask: 1 << 3 },
        errno: EPERM,
    },
    // AF_VSOCK: only the relay may connect to the node.
    SyscallGuard {
        call: call("socket", 41, 198),
        condition: ArgumentCondition::Equal { register: 0, value: 40 },
        errno: EPERM,
    },
    // CLONE_NEWNS, _NEWCGROUP, _NEWUTS, _NEWIPC, _NEWUSER, _NEWPID, _NEWNET.
    SyscallGuard {
        call: call("clone", 56, 220),
        condition: ArgumentCondition::AnyBit { register: 0, mask: 0x7e02_0000 },
        errno: EPERM,
    },
    // The flags of `clone3` are in memory, where seccomp cannot read them. On ENOSYS, libc falls back to `clone`.
    SyscallGuard { call: call("clone3", 435, 435), condition: ArgumentCondition::Always, errno: ENOSYS },
];

impl ArgumentCondition {
    fn matches(self, registers: &[u64; 6]) -> bool {
        let low = |register: u8| registers.get(usize::from(register)).map_or(0, |value| value & u64::from(u32::MAX));
        match self {
            Self::Always => true,
            Self::AnyBit { register, mask } => low(register) & u64::from(mask) != 0,
            Self::Equal { register, value } => low(register) == u64::from(value),
        }
    }
}

/// Returns the errno if the syscall is always denied, or `None` if the profile decides.
pub fn denial_errno(arch: u32, number: u32, registers: &[u64; 6]) -> Option<u16> {
    let is_match = |call: &NamedSyscall| call.number(arch) == Some(number);
    let guard = GUARDS.iter().find(|guard| is_match(&guard.call) && guard.condition.matches(registers));
    guard.map(|guard| guard.errno).or_else(|| ALWAYS_DENIED.iter().any(is_match).then_some(EPERM))
}
