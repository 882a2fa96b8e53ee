//! A profile as a program of the kernel: classic BPF over `struct seccomp_data`.
//!
//! ```text
//!   1 another architecture, x32        waits, and the forwarder refuses it. A kill by the kernel would not reach the audit log
//!   2 a row of `never::GUARDS`         waits, so that the node hears of it: the forwarder refuses it, or the kernel when there is none.
//!                                      `clone3` fails at once
//!   3 what the profile allows          goes on, but for calls that start programs
//!   4 the rest                         waits for the node
//! ```
//! Calls that are allowed whatever their registers have never reach a load of a register: the kernel then remembers the answer and runs
//! nothing for them.

use std::collections::BTreeMap;

use nova_proto::syscalls::Plan;
use nova_proto::syscalls::never::{GUARDS, Guard, NEVER, REFUSED, When};

use super::Profile;
use super::arch::Arch;
use super::decide::STARTS;
use super::seccomp::{Condition, Operator, Seccomp, Ways};
use super::tables::{self, BASELINE};

// Places in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const REGISTERS: u32 = 16;

// Answers: `SECCOMP_RET_*`.
const KILL: u32 = 0x8000_0000;
const ERRNO: u32 = 0x0005_0000;
const WAIT: u32 = 0x7fc0_0000;
const ALLOW: u32 = 0x7fff_0000;

// Codes of classic BPF.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER: u16 = 0x25;
const IF_AT_LEAST: u16 = 0x35;
const IF_ANY_BIT: u16 = 0x45;
const ANSWER: u16 = 0x06;

/// No condition at all.
const WHATEVER: &[Condition] = &[];
/// Bytes of an instruction.
const LENGTH: usize = 8;

/// `struct sock_filter`: jumps count instructions to skip.
#[derive(Clone, Copy)]
struct Instruction {
    code: u16,
    yes: u8,
    no: u8,
    value: u32,
}

impl Profile {
    /// What programs of the app run under on an architecture.
    #[must_use]
    pub fn plan(&self, arch: Arch) -> Plan {
        let execute = self.nova.execute.iter().map(|path| path.clone().into_bytes()).collect();
        Plan { filters: vec![filter(arch, &self.seccomp.allowed(arch))], execute, hold_ms: 0 }
    }
}

/// What programs run under while an app is recorded: all but the most common calls wait.
#[must_use]
pub fn plan_for_recording(arch: Arch) -> Plan {
    let numbers = BASELINE.iter().filter_map(|name| arch.number(name));
    let baseline = numbers.map(|number| (number, vec![WHATEVER])).collect();
    Plan { filters: vec![filter(arch, &baseline)], ..Plan::default() }
}

/// What a VMM and its helpers run under on the node: every call goes on but those that [`never`](nova_proto::syscalls::never) lists. They
/// fail, and nobody is asked. Of AF_VSOCK there is no socket, so a VMM that was taken over cannot call other guests as their host.
#[must_use]
pub fn filter_for_vmm(arch: Arch) -> Vec<u8> {
    let mut program = for_calls_of(arch, KILL);
    let call = arch.audit();
    for guard in &GUARDS {
        let refuse = answer(ERRNO | u32::from(guard.errno));
        program.extend(guard.call.number(call).into_iter().flat_map(|number| guarded(number, guard, refuse)));
    }
    for never in NEVER.iter().filter_map(|never| never.number(call)) {
        program.extend([jump(IF_EQUAL, never, 0, 1), answer(ERRNO | u32::from(REFUSED))]);
    }
    program.push(answer(ALLOW));
    program.into_iter().flat_map(Instruction::bytes).collect()
}

/// The longest filter that a profile makes, in instructions.
pub(super) fn longest(seccomp: &Seccomp) -> usize {
    let lengths = Arch::ALL.iter().map(|arch| filter(*arch, &seccomp.allowed(*arch)).len());
    lengths.max().unwrap_or(0) / LENGTH
}

/// The program in the byte order of the guest, which is little endian on every architecture that we have.
fn filter(arch: Arch, allowed: &BTreeMap<u32, Ways<'_>>) -> Vec<u8> {
    let mut program = for_calls_of(arch, WAIT);
    for guard in &GUARDS {
        // A call that is only absent is no attack, and every new thread tries it.
        let refuse = answer(if guard.errno == REFUSED { WAIT } else { ERRNO | u32::from(guard.errno) });
        program.extend(guard.call.number(arch.audit()).into_iter().flat_map(|number| guarded(number, guard, refuse)));
    }
    for (number, ways) in allowed {
        if arch.known_name(*number).is_some_and(|name| !STARTS.contains(&name) && !tables::is_never(name)) {
            program.extend(allowed_call(*number, ways));
        }
    }
    program.push(answer(WAIT));
    program.into_iter().flat_map(Instruction::bytes).collect()
}

/// The beginning of every program: calls of another architecture get the action `foreign`, and the number of the others is loaded.
fn for_calls_of(arch: Arch, foreign: u32) -> Vec<Instruction> {
    let mut program = vec![load(ARCH), jump(IF_EQUAL, arch.audit(), 1, 0), answer(foreign), load(NUMBER)];
    if let Some(first) = arch.foreign_from() {
        program.extend([jump(IF_AT_LEAST, first, 0, 1), answer(foreign)]);
    }
    program
}

/// Answers a call with `refuse` in the cases of `guard`; otherwise the number is loaded again and the program goes on.
fn guarded(number: u32, guard: &Guard, refuse: Instruction) -> Vec<Instruction> {
    let (register, test) = match guard.when {
        When::Always => return vec![jump(IF_EQUAL, number, 0, 1), refuse],
        When::AnyBit { register, mask } => (register, jump(IF_ANY_BIT, mask, 0, 1)),
        When::Equal { register, value } => (register, jump(IF_EQUAL, value, 0, 1)),
    };
    vec![jump(IF_EQUAL, number, 0, 4), load(lower(register)), test, refuse, load(NUMBER)]
}

fn allowed_call(number: u32, ways: &[&[Condition]]) -> Vec<Instruction> {
    if ways.iter().any(|way| way.is_empty()) {
        return vec![jump(IF_EQUAL, number, 0, 1), answer(ALLOW)];
    }
    let mut body: Vec<Instruction> = ways.iter().flat_map(|way| allowed_way(way)).collect();
    body.push(answer(WAIT));
    // Only the jump without a condition reaches over a long body.
    let over = u32::try_from(body.len()).unwrap_or(u32::MAX);
    let mut whole = vec![jump(IF_EQUAL, number, 1, 0), Instruction { code: JUMP, yes: 0, no: 0, value: over }];
    whole.append(&mut body);
    whole
}

/// Allows the call if every condition holds, and otherwise goes on behind.
fn allowed_way(conditions: &[Condition]) -> Vec<Instruction> {
    // From the end, so that each test knows how far away that is.
    conditions.iter().rev().fold(vec![answer(ALLOW)], |behind, condition| {
        // At most six conditions of six instructions.
        let rest = u8::try_from(behind.len()).unwrap_or(u8::MAX);
        let mut whole = test(condition, rest);
        whole.extend(behind);
        whole
    })
}

/// Goes on if the condition holds, and otherwise skips `rest` instructions behind it. The upper half of a register is compared first.
fn test(condition: &Condition, rest: u8) -> Vec<Instruction> {
    let Condition { index, value, value_two, op } = *condition;
    let (low, high) = halves(value);
    let (load_low, load_high) = (load(lower(index)), load(lower(index) + 4));
    let skip = |more: u8| rest.saturating_add(more);
    match op {
        Operator::Equal => {
            vec![load_high, jump(IF_EQUAL, high, 0, skip(2)), load_low, jump(IF_EQUAL, low, 0, rest)]
        }
        Operator::NotEqual => vec![load_low, jump(IF_EQUAL, low, rest, 0)],
        Operator::Greater | Operator::AtLeast => {
            let last = if op == Operator::Greater { IF_GREATER } else { IF_AT_LEAST };
            let mut test = Vec::new();
            if !condition.ignores_high_bits() {
                test.extend([load_high, jump(IF_GREATER, high, 3, 0), jump(IF_EQUAL, high, 0, skip(2))]);
            }
            test.extend([load_low, jump(last, low, 0, rest)]);
            test
        }
        Operator::Less | Operator::AtMost => {
            let last = if op == Operator::Less { IF_AT_LEAST } else { IF_GREATER };
            vec![
                load_high,
                jump(IF_GREATER, high, skip(3), 0),
                jump(IF_EQUAL, high, 0, 2),
                load_low,
                jump(last, low, rest, 0),
            ]
        }
        Operator::MaskedEqual => {
            let (wanted_low, wanted_high) = halves(value_two & value);
            let and = |mask| Instruction { code: AND, yes: 0, no: 0, value: mask };
            vec![
                load_high,
                and(high),
                jump(IF_EQUAL, wanted_high, 0, skip(3)),
                load_low,
                and(low),
                jump(IF_EQUAL, wanted_low, 0, rest),
            ]
        }
    }
}

/// Where the lower half of a register is.
fn lower(register: u8) -> u32 {
    REGISTERS + 8 * u32::from(register)
}

/// The lower and the upper half.
fn halves(value: u64) -> (u32, u32) {
    let [a, b, c, d, e, f, g, h] = value.to_le_bytes();
    (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]))
}

fn load(place: u32) -> Instruction {
    Instruction { code: LOAD, yes: 0, no: 0, value: place }
}

fn jump(code: u16, value: u32, yes: u8, no: u8) -> Instruction {
    Instruction { code, yes, no, value }
}

fn answer(value: u32) -> Instruction {
    Instruction { code: ANSWER, yes: 0, no: 0, value }
}

impl Instruction {
    fn bytes(self) -> [u8; LENGTH] {
        let ([a, b], [c, d, e, f]) = (self.code.to_le_bytes(), self.value.to_le_bytes());
        [a, b, self.yes, self.no, c, d, e, f]
    }
}
