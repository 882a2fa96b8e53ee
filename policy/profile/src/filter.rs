//! Compiles a profile to a classic BPF program over `struct seccomp_data`.
//!
//! The program checks, in order:
//!
//! 1. Foreign architectures and x32 notify, and the forwarder denies them. A kill by the kernel would not reach the
//!    audit log.
//! 2. Matches of `never::GUARDS` notify so that the node sees them. The forwarder denies them, or the kernel does if
//!    there is no forwarder. `clone3` fails immediately.
//! 3. Syscalls that the profile allows proceed, except for exec.
//! 4. Everything else notifies and waits for the node's verdict.
//!
//! Unconditionally allowed syscalls never reach an argument load, so the kernel can cache the result and skip the
//! filter for them.

use std::collections::BTreeMap;

use nova_proto::syscalls::LaunchPlan;
use nova_proto::syscalls::never::{ALWAYS_DENIED, ArgumentCondition, EPERM, GUARDS, SyscallGuard};

use super::Profile;
use super::arch::Arch;
use super::decide::EXEC_SYSCALLS;
use super::seccomp::{Alternatives, Condition, Operator, Seccomp};
use super::tables::{self, BASELINE_SYSCALLS};

// Offsets into `struct seccomp_data`.
const NR_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
const ARGS_OFFSET: u32 = 16;

// `SECCOMP_RET_*` actions.
const RET_KILL_PROCESS: u32 = 0x8000_0000;
const RET_ERRNO: u32 = 0x0005_0000;
const RET_USER_NOTIF: u32 = 0x7fc0_0000;
const RET_ALLOW: u32 = 0x7fff_0000;

// Classic BPF opcodes.
const BPF_LD_ABS: u16 = 0x20;
const BPF_AND: u16 = 0x54;
const BPF_JA: u16 = 0x05;
const BPF_JEQ: u16 = 0x15;
const BPF_JGT: u16 = 0x25;
const BPF_JGE: u16 = 0x35;
const BPF_JSET: u16 = 0x45;
const BPF_RET: u16 = 0x06;

const UNCONDITIONAL: &[Condition] = &[];
/// Size of one instruction in bytes.
const INSTRUCTION_LEN: usize = 8;

/// A `struct sock_filter`. Jump offsets count the instructions to skip.
#[derive(Clone, Copy)]
struct Instruction {
    code: u16,
    jt: u8,
    jf: u8,
    value: u32,
}

impl Profile {
    /// Returns the seccomp filter and executable paths for running the app on `arch`.
    pub fn plan(&self, arch: Arch) -> LaunchPlan {
        let executable_paths = self.nova.execute.iter().map(|path| path.clone().into_bytes()).collect();
        LaunchPlan { filters: vec![build_filter(arch, &self.seccomp.allowed(arch))], executable_paths, hold_ms: 0 }
    }
}

/// Returns the launch plan for recording, in which all but the baseline syscalls notify.
pub fn plan_for_recording(arch: Arch) -> LaunchPlan {
    let numbers = BASELINE_SYSCALLS.iter().filter_map(|name| arch.syscall_number(name));
    let baseline = numbers.map(|number| (number, vec![UNCONDITIONAL])).collect();
    LaunchPlan { filters: vec![build_filter(arch, &baseline)], ..LaunchPlan::default() }
}

/// Returns the filter for a VMM and its helpers on the node.
///
/// Syscalls listed in [`never`](nova_proto::syscalls::never) fail without notification, and all others are allowed.
/// That includes denying `AF_VSOCK` sockets, so a compromised VMM cannot connect to other guests as their host.
pub fn filter_for_vmm(arch: Arch) -> Vec<u8> {
    deny_forbidden_syscalls(arch, GUARDS.iter())
}

/// Like [`filter_for_vmm`], but allows `AF_VSOCK`.
pub fn filter_for_vsock_client(arch: Arch) -> Vec<u8> {
    deny_forbidden_syscalls(arch, GUARDS.iter().filter(|guard| guard.call.name != "socket"))
}

fn deny_forbidden_syscalls<'a>(arch: Arch, guards: impl Iterator<Item = &'a SyscallGuard>) -> Vec<u8> {
    let mut program = prologue(arch, RET_KILL_PROCESS);
    let audit_arch = arch.audit_arch();
    for guard in guards {
        let deny = ret(RET_ERRNO | u32::from(guard.errno));
        program.extend(guard.call.number(audit_arch).into_iter().flat_map(|number| emit_guard(number, guard, deny)));
    }

    for denied in ALWAYS_DENIED.iter().filter_map(|denied| denied.number(audit_arch)) {
        program.extend([jump(BPF_JEQ, denied, 0, 1), ret(RET_ERRNO | u32::from(EPERM))]);
    }

    program.push(ret(RET_ALLOW));
    program.into_iter().flat_map(Instruction::to_bytes).collect()
}

/// Returns a filter that lets a process create only regular files and sockets.
///
/// The node reads and deletes what a jailed process leaves behind. A symlink could redirect it, and a FIFO block it.
pub fn filter_for_special_files(arch: Arch) -> Vec<u8> {
    skip_syscalls(arch, &["symlink", "symlinkat", "link", "linkat", "mknod", "mknodat", "mkdir", "mkdirat"], EPERM)
}

/// Returns a further filter for Kata's QEMU, which has no PID namespace and holds its guest's vhost-vsock device.
///
/// `VHOST_VSOCK_SET_GUEST_CID` returns 0 without effect. Kata has already set the CID, and QEMU could otherwise take
/// that of a VM that has just exited, and receive its connections. `prlimit64` fails for another process, which it
/// could kill with `RLIMIT_CPU`.
pub fn filter_for_kata_vmm(arch: Arch) -> Vec<u8> {
    const VHOST_VSOCK_SET_GUEST_CID: u32 = 0x4008_af60;

    let mut program = prologue(arch, RET_KILL_PROCESS);
    for (name, register, test, errno) in [
        ("ioctl", 1, jump(BPF_JEQ, VHOST_VSOCK_SET_GUEST_CID, 0, 1), 0),
        ("prlimit64", 0, jump(BPF_JSET, u32::MAX, 0, 1), EPERM),
    ] {
        let Some(number) = arch.syscall_number(name) else { continue };
        let skip = ret(RET_ERRNO | u32::from(errno));
        program.extend([jump(BPF_JEQ, number, 0, 4), load(low_offset(register)), test, skip, ret(RET_ALLOW)]);
    }

    program.push(ret(RET_ALLOW));
    program.into_iter().flat_map(Instruction::to_bytes).collect()
}

/// Returns a filter under which a process takes itself for root.
///
/// unsquashfs restores owners only as UID 0, whatever its capabilities. mksquashfs 4.5 ignores `-root-uid` for tar input,
/// and makes its own user the owner of the root directory.
pub fn filter_for_image_tool(arch: Arch) -> Vec<u8> {
    skip_syscalls(arch, &["getuid", "geteuid", "getgid", "getegid"], 0)
}

/// Returns a filter that makes the named syscalls fail with `errno`, or return 0 if that is 0.
fn skip_syscalls(arch: Arch, names: &[&str], errno: u16) -> Vec<u8> {
    let mut program = prologue(arch, RET_KILL_PROCESS);
    for number in names.iter().filter_map(|name| arch.syscall_number(name)) {
        program.extend([jump(BPF_JEQ, number, 0, 1), ret(RET_ERRNO | u32::from(errno))]);
    }

    program.push(ret(RET_ALLOW));
    program.into_iter().flat_map(Instruction::to_bytes).collect()
}

/// Returns the filter for virtiofsd, which refuses to give a file a mode that changes the user or group on `exec`.
///
/// A filter cannot tell files from directories, so the latter cannot be given such a mode either.
pub fn filter_for_file_server(arch: Arch) -> Vec<u8> {
    guard_special_modes(arch, RET_ERRNO | u32::from(EPERM))
}

/// Like [`filter_for_file_server`], but leaves those calls to a seccomp listener.
pub fn filter_for_brokered_file_server(arch: Arch) -> Vec<u8> {
    guard_special_modes(arch, RET_USER_NOTIF)
}

fn guard_special_modes(arch: Arch, action: u32) -> Vec<u8> {
    const SETUID: u32 = 0o4000;

    // The kernel ignores the setgid bit of a file that its group cannot execute.
    const SETGID: u32 = 0o2010;
    const ENOSYS: u32 = 38;

    // `mkdir` ignores both bits.
    let mode_in_register: [&[&str]; 3] =
        [&["chmod", "fchmod", "creat", "mknod"], &["fchmodat", "fchmodat2", "open", "mknodat"], &["openat"]];
    let mut program = prologue(arch, RET_KILL_PROCESS);
    for (register, names) in (1..).zip(mode_in_register) {
        for number in names.iter().filter_map(|name| arch.syscall_number(name)) {
            program.extend([
                jump(BPF_JEQ, number, 0, 6),
                load(low_offset(register)),
                jump(BPF_JSET, SETUID, 2, 0),
                Instruction { code: BPF_AND, jt: 0, jf: 0, value: SETGID },
                jump(BPF_JEQ, SETGID, 0, 1),
                ret(action),
                ret(RET_ALLOW),
            ]);
        }
    }

    // Its mode is in memory. virtiofsd falls back to `openat`, and its root directory still confines the paths.
    if let Some(number) = arch.syscall_number("openat2") {
        program.extend([jump(BPF_JEQ, number, 0, 1), ret(RET_ERRNO | ENOSYS)]);
    }

    program.push(ret(RET_ALLOW));
    program.into_iter().flat_map(Instruction::to_bytes).collect()
}

/// Returns the instruction count of the longest filter across all architectures.
pub(super) fn max_filter_len(seccomp: &Seccomp) -> usize {
    let lengths = Arch::ALL.iter().map(|arch| build_filter(*arch, &seccomp.allowed(*arch)).len());
    lengths.max().unwrap_or(0) / INSTRUCTION_LEN
}

/// Builds and encodes the filter. All supported guest architectures are little-endian.
fn build_filter(arch: Arch, allowed: &BTreeMap<u32, Alternatives<'_>>) -> Vec<u8> {
    let mut program = prologue(arch, RET_USER_NOTIF);
    for guard in &GUARDS {
        // A syscall that only has to appear unimplemented is not an attack, and every new thread tries it.
        let deny = ret(if guard.errno == EPERM { RET_USER_NOTIF } else { RET_ERRNO | u32::from(guard.errno) });
        let number = guard.call.number(arch.audit_arch());
        program.extend(number.into_iter().flat_map(|number| emit_guard(number, guard, deny)));
    }

    let is_decided_in_guest = |name: &str| !EXEC_SYSCALLS.contains(&name) && !tables::is_always_denied(name);
    for (number, alternatives) in allowed {
        if arch.known_name(*number).is_some_and(is_decided_in_guest) {
            program.extend(emit_syscall(*number, alternatives));
        }
    }

    program.push(ret(RET_USER_NOTIF));
    program.into_iter().flat_map(Instruction::to_bytes).collect()
}

/// Emits the prologue: returns `foreign` for other architectures, and otherwise loads the syscall number.
fn prologue(arch: Arch, foreign: u32) -> Vec<Instruction> {
    let mut program = vec![load(ARCH_OFFSET), jump(BPF_JEQ, arch.audit_arch(), 1, 0), ret(foreign), load(NR_OFFSET)];
    if let Some(first) = arch.foreign_abi_start() {
        program.extend([jump(BPF_JGE, first, 0, 1), ret(foreign)]);
    }
    program
}

/// Emits `deny` for syscalls that match `guard`. Others continue with the syscall number reloaded.
fn emit_guard(number: u32, guard: &SyscallGuard, deny: Instruction) -> Vec<Instruction> {
    let (register, test) = match guard.condition {
        ArgumentCondition::Always => return vec![jump(BPF_JEQ, number, 0, 1), deny],
        ArgumentCondition::AnyBit { register, mask } => (register, jump(BPF_JSET, mask, 0, 1)),
        ArgumentCondition::Equal { register, value } => (register, jump(BPF_JEQ, value, 0, 1)),
    };
    vec![jump(BPF_JEQ, number, 0, 4), load(low_offset(register)), test, deny, load(NR_OFFSET)]
}

fn emit_syscall(number: u32, alternatives: &[&[Condition]]) -> Vec<Instruction> {
    if alternatives.iter().any(|conditions| conditions.is_empty()) {
        return vec![jump(BPF_JEQ, number, 0, 1), ret(RET_ALLOW)];
    }

    let mut body: Vec<Instruction> = alternatives.iter().flat_map(|conditions| emit_conditions(conditions)).collect();
    body.push(ret(RET_USER_NOTIF));

    // Only the unconditional jump has the range to skip a long body.
    let body_len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let mut code = vec![jump(BPF_JEQ, number, 1, 0), Instruction { code: BPF_JA, jt: 0, jf: 0, value: body_len }];
    code.append(&mut body);
    code
}

/// Allows the syscall if all conditions hold, and falls through otherwise.
fn emit_conditions(conditions: &[Condition]) -> Vec<Instruction> {
    // Build backwards, so that each test knows the distance to the end.
    conditions.iter().rev().fold(vec![ret(RET_ALLOW)], |tail, condition| {
        // At most six conditions of six instructions each.
        let remaining = u8::try_from(tail.len()).unwrap_or(u8::MAX);
        let mut code = emit_condition(condition, remaining);
        code.extend(tail);
        code
    })
}

/// Emits a test that continues if the condition holds, and otherwise skips the next `remaining` instructions. The high
/// 32 bits are compared first.
fn emit_condition(condition: &Condition, remaining: u8) -> Vec<Instruction> {
    let Condition { index, value, value_two, op } = *condition;
    let (low, high) = halves(value);
    let load_low = load(low_offset(index));

    let load_high = load(low_offset(index) + 4);
    let skip = |extra: u8| remaining.saturating_add(extra);
    match op {
        Operator::Equal => {
            vec![load_high, jump(BPF_JEQ, high, 0, skip(2)), load_low, jump(BPF_JEQ, low, 0, remaining)]
        }
        Operator::NotEqual => vec![load_low, jump(BPF_JEQ, low, remaining, 0)],
        Operator::Greater | Operator::AtLeast => {
            let opcode = if op == Operator::Greater { BPF_JGT } else { BPF_JGE };
            let mut test = Vec::new();
            if !condition.ignores_high_bits() {
                test.extend([load_high, jump(BPF_JGT, high, 3, 0), jump(BPF_JEQ, high, 0, skip(2))]);
            }
            test.extend([load_low, jump(opcode, low, 0, remaining)]);
            test
        }
        Operator::Less | Operator::AtMost => {
            let opcode = if op == Operator::Less { BPF_JGE } else { BPF_JGT };
            vec![
                load_high,
                jump(BPF_JGT, high, skip(3), 0),
                jump(BPF_JEQ, high, 0, 2),
                load_low,
                jump(opcode, low, remaining, 0),
            ]
        }
        Operator::MaskedEqual => {
            let (wanted_low, wanted_high) = halves(value_two & value);
            let and = |mask| Instruction { code: BPF_AND, jt: 0, jf: 0, value: mask };
            vec![
                load_high,
                and(high),
                jump(BPF_JEQ, wanted_high, 0, skip(3)),
                load_low,
                and(low),
                jump(BPF_JEQ, wanted_low, 0, remaining),
            ]
        }
    }
}

/// Returns the offset of an argument's low 32 bits.
fn low_offset(register: u8) -> u32 {
    ARGS_OFFSET + 8 * u32::from(register)
}

/// Splits `value` into its low and high 32 bits.
fn halves(value: u64) -> (u32, u32) {
    let [a, b, c, d, e, f, g, h] = value.to_le_bytes();
    (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]))
}

fn load(offset: u32) -> Instruction {
    Instruction { code: BPF_LD_ABS, jt: 0, jf: 0, value: offset }
}

fn jump(code: u16, value: u32, jt: u8, jf: u8) -> Instruction {
    Instruction { code, jt, jf, value }
}

fn ret(value: u32) -> Instruction {
    Instruction { code: BPF_RET, jt: 0, jf: 0, value }
}

impl Instruction {
    fn to_bytes(self) -> [u8; INSTRUCTION_LEN] {
        let [a, b] = self.code.to_le_bytes();
        let [c, d, e, f] = self.value.to_le_bytes();
        [a, b, self.jt, self.jf, c, d, e, f]
    }
}
