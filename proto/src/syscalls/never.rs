//! Calls that fail whatever a profile says. The kernel's filter, the forwarder in the guest and the node all go by these tables, so that
//! neither a wrong profile nor a node that was taken over opens one of these doors.

/// `AUDIT_ARCH_X86_64`
pub const X86_64: u32 = 0xc000_003e;
/// `AUDIT_ARCH_AARCH64`
pub const AARCH64: u32 = 0xc000_00b7;
/// First number of the x32 calls of an x86-64 kernel: the same calls with other structures, which filters forget.
pub const X32: u32 = 0x4000_0000;

/// EPERM
pub const EPERM: u16 = 1;
/// ENOSYS
pub const ENOSYS: u16 = 38;
/// In the place of a number: this architecture has no such call.
const NONE: u32 = u32::MAX;

/// A call by name, and its number on each architecture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamedSyscall {
    /// The kernel's name for it.
    pub name: &'static str,
    x86_64: u32,
    aarch64: u32,
}

impl NamedSyscall {
    /// Its number; `None`: this architecture has no such call.
    #[must_use]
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

/// Calls that are refused whatever their registers have.
pub const ALWAYS_DENIED: [NamedSyscall; 41] = [
    // Another tree of files: paths would mean something else than what was approved.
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
    // Other namespaces, where the guest's own rules do not hold.
    call("unshare", 272, 97),
    call("setns", 308, 268),
    // Memory and files of other processes: those of the shim are among them.
    call("ptrace", 101, 117),
    call("process_vm_readv", 310, 270),
    call("process_vm_writev", 311, 271),
    call("pidfd_getfd", 438, 438),
    call("kcmp", 312, 272),
    // Code in the kernel, or another kernel.
    call("bpf", 321, 280),
    call("init_module", 175, 105),
    call("finit_module", 313, 273),
    call("delete_module", 176, 106),
    call("create_module", 174, NONE),
    call("kexec_load", 246, 104),
    call("kexec_file_load", 320, 294),
    call("reboot", 169, 142),
    // Calls that no filter sees.
    call("io_uring_setup", 425, 425),
    call("io_uring_enter", 426, 426),
    call("io_uring_register", 427, 427),
    // Where holes of the kernel were found again and again, and no app needs them.
    call("userfaultfd", 323, 282),
    call("perf_event_open", 298, 241),
    call("add_key", 248, 217),
    call("request_key", 249, 218),
    call("keyctl", 250, 219),
    call("modify_ldt", 154, NONE),
    // The machine itself.
    call("iopl", 172, NONE),
    call("ioperm", 173, NONE),
    call("swapon", 167, 224),
    call("swapoff", 168, 225),
    call("acct", 163, 89),
];

/// A call that is refused in the cases that its registers tell. The filter lets none of them go on, whoever is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyscallGuard {
    /// Which call.
    pub call: NamedSyscall,
    /// In which cases.
    pub condition: ArgumentCondition,
    /// What it fails with.
    pub errno: u16,
}

/// Looks at the lower 32 bits only, as the kernel does for these registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArgumentCondition {
    /// Whatever they have.
    Always,
    /// One of these bits is set.
    AnyBit {
        /// Which register, from 0.
        register: u8,
        /// The bits.
        mask: u32,
    },
    /// It is this number.
    Equal {
        /// Which register, from 0.
        register: u8,
        /// The number.
        value: u32,
    },
}

/// All of them.
pub const GUARDS: [SyscallGuard; 4] = [
    // SECCOMP_FILTER_FLAG_NEW_LISTENER: once the shim is gone, an app could answer its own calls.
    SyscallGuard { call: call("seccomp", 317, 277), condition: ArgumentCondition::AnyBit { register: 1, mask: 1 << 3 }, errno: EPERM },
    // AF_VSOCK: the way to the node is the relay's.
    SyscallGuard { call: call("socket", 41, 198), condition: ArgumentCondition::Equal { register: 0, value: 40 }, errno: EPERM },
    // CLONE_NEWNS, _NEWCGROUP, _NEWUTS, _NEWIPC, _NEWUSER, _NEWPID, _NEWNET.
    SyscallGuard { call: call("clone", 56, 220), condition: ArgumentCondition::AnyBit { register: 0, mask: 0x7e02_0000 }, errno: EPERM },
    // Its flags are in memory, where no filter can read them. Every C library then takes `clone`.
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

/// The error that a call fails with whatever a profile says; `None`: a profile decides.
#[must_use]
pub fn denial_errno(arch: u32, number: u32, registers: &[u64; 6]) -> Option<u16> {
    let is_match = |call: &NamedSyscall| call.number(arch) == Some(number);
    let guard = GUARDS.iter().find(|guard| is_match(&guard.call) && guard.condition.matches(registers));
    guard.map(|guard| guard.errno).or_else(|| ALWAYS_DENIED.iter().any(is_match).then_some(EPERM))
}
