//! Keeps a `nested` container from changing the guest kernel's settings.
//!
//! The kernel mounts a new procfs in a user namespace only if no part of the old one is covered, so `/proc/sys` cannot
//! be read-only. Writing there needs only UID 0, and `kernel.core_pattern` would then run any program outside the
//! container. A cgroup's BPF program applies to every mount of procfs (`Documentation/bpf/prog_cgroup_sysctl.rst`).

/// Opcodes, from RFC 9669.
const LOAD_WORD: u8 = 0x61;
const MOVE: u8 = 0xb7;
const MOVE_REGISTER: u8 = 0xbf;
const STORE: u8 = 0x7a;
const ADD: u8 = 0x07;
const JUMP_IF_EQUAL: u8 = 0x15;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

const FRAME_POINTER: u8 = 10;
/// `BPF_FUNC_sysctl_get_name`, which truncates the name to fit its buffer.
const GET_NAME: i32 = 101;

/// Allows reads, and writes to `net.*` and `user.*`, which sandboxes set in their own namespaces.
pub(super) const PROGRAM: [[u8; 8]; 15] = [
    // Allow unless `context.write` is set.
    instruction(LOAD_WORD, 2, 1, 0, 0),
    instruction(JUMP_IF_EQUAL, 2, 0, 11, 0),
    // Copy the start of the name to the stack.
    instruction(STORE, FRAME_POINTER, 0, -8, 0),
    instruction(MOVE_REGISTER, 2, FRAME_POINTER, 0, 0),
    instruction(ADD, 2, 0, 0, -8),
    instruction(MOVE, 3, 0, 0, 8),
    instruction(MOVE, 4, 0, 0, 0),
    instruction(CALL, 0, 0, 0, GET_NAME),
    // Compare its first four bytes.
    instruction(LOAD_WORD, 2, FRAME_POINTER, -8, 0),
    instruction(JUMP_IF_EQUAL, 2, 0, 3, i32::from_le_bytes(*b"net/")),
    instruction(JUMP_IF_EQUAL, 2, 0, 2, i32::from_le_bytes(*b"user")),
    // Deny.
    instruction(MOVE, 0, 0, 0, 0),
    instruction(EXIT, 0, 0, 0, 0),
    // Allow.
    instruction(MOVE, 0, 0, 0, 1),
    instruction(EXIT, 0, 0, 0, 0),
];

const fn instruction(opcode: u8, destination: u8, source: u8, offset: i16, immediate: i32) -> [u8; 8] {
    let [a, b] = offset.to_le_bytes();
    let [c, d, e, f] = immediate.to_le_bytes();
    [opcode, (source << 4) | destination, a, b, c, d, e, f]
}
