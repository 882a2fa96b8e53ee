//! Runs generated BPF filters in an independent interpreter and compares the results with the profile.

use super::*;

/// Interprets a classic BPF program for one syscall. Panics on programs that the kernel would reject.
fn run(program: &[u8], arch: u32, number: u32, registers: &[u64; SYSCALL_ARG_COUNT]) -> u32 {
    let mut data = [number.to_le_bytes(), arch.to_le_bytes()].concat();
    // The `instruction_pointer` field, which no filter reads.
    data.extend([0; 8]);
    data.extend(registers.iter().flat_map(|register| register.to_le_bytes()));
    let read_u32 = |bytes: &[u8], offset: usize| u32::from_le_bytes(bytes[offset..offset + 4].try_into().unwrap());

    let mut pc = 0;
    let mut accumulator = 0;
    loop {
        let instruction = &program[pc * 8..pc * 8 + 8];
        let code = u16::from_le_bytes([instruction[0], instruction[1]]);

        let value = read_u32(instruction, 4);
        let mut branch = |holds: bool| pc += usize::from(instruction[if holds { 2 } else { 3 }]);
        match code {
            0x20 => accumulator = read_u32(&data, usize::try_from(value).unwrap()),
            0x54 => accumulator &= value,
            0x05 => pc += usize::try_from(value).unwrap(),
            0x15 => branch(accumulator == value),
            0x25 => branch(accumulator > value),
            0x35 => branch(accumulator >= value),
            0x45 => branch(accumulator & value != 0),
            0x06 => return value,
            _ => panic!("unknown BPF opcode {code:#x}"),
        }

        pc += 1;
    }
}

/// Computes the expected seccomp action directly from the profile.
fn expected(seccomp: &Seccomp, guest: Arch, arch: u32, number: u32, registers: &[u64; SYSCALL_ARG_COUNT]) -> u32 {
    if arch != guest.audit_arch() || (guest == Arch::X86_64 && number >= 0x4000_0000) {
        return 0x7fc0_0000;
    }

    let name = guest.syscall_name(number);
    match name.as_str() {
        "clone3" => return 0x0005_0026,
        "seccomp" if registers[1] & 8 != 0 => return 0x7fc0_0000,
        "socket" if registers[0] & 0xffff_ffff == 40 => return 0x7fc0_0000,
        "clone" if registers[0] & 0x7e02_0000 != 0 => return 0x7fc0_0000,
        _ => {}
    }

    let allows = |rule: &Rule| rule.names.contains(&name) && rule.args.iter().all(|arg| arg.holds(registers));
    let is_listed = seccomp.architectures.contains(&guest) && seccomp.syscalls.iter().any(allows);
    let notifies = name == "execve" || ALWAYS_DENIED.iter().any(|call| call.name == name);
    if is_listed && !notifies { 0x7fff_0000 } else { 0x7fc0_0000 }
}

fn any_number() -> impl Strategy<Value = (Arch, u32)> {
    let arch = prop::sample::select(Arch::ALL.to_vec());
    let name = prop::sample::select(SAMPLE_SYSCALLS.to_vec());
    (arch, name, any::<u32>(), 0..10u8).prop_map(|(arch, name, other, choice)| {
        let number = arch.syscall_number(name).unwrap_or(other);
        match choice {
            0 => (arch, other),
            1 => (arch, number | 0x4000_0000),
            _ => (arch, number),
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn filter_matches_profile(
        seccomp in any_seccomp(),
        (guest, number) in any_number(),
        registers in prop::array::uniform6(any_value()),
        foreign in prop::option::weighted(0.1, any::<u32>()),
    ) {
        let profile = Profile { seccomp, ..profile(|_| {}) };
        let plan = profile.plan(guest);
        prop_assert_eq!(plan.filters.len(), 1);
        prop_assert!(plan.filters[0].len() <= nova_proto::syscalls::MAX_FILTER_INSTRUCTIONS * 8);
        let arch = foreign.unwrap_or(guest.audit_arch());
        let action = run(&plan.filters[0], arch, number, &registers);
        prop_assert_eq!(action, expected(&profile.seccomp, guest, arch, number, &registers));
        // The filter must allow only syscalls that the node would also allow.
        let call = PendingCall { id: 0, thread: 0, arch, number, registers, exec: None };
        let decision = profile.decide(&call);
        match action {
            0x7fff_0000 => prop_assert_eq!(decision.reason, SyscallReason::Listed),
            0x7fc0_0000 => prop_assert!(!decision.is_allowed()),
            _ => prop_assert!(decision.reason == SyscallReason::NeverAllowed),
        }
    }

    #[test]
    fn recording_notifies_outside_baseline((guest, number) in any_number(), flags in any_value()) {
        let registers = [flags, flags, 0, 0, 0, 0];
        let plan = plan_for_recording(guest);
        let action = run(&plan.filters[0], guest.audit_arch(), number, &registers);
        let baseline = allow_rule(&tables::BASELINE_SYSCALLS, Vec::new());
        let seccomp = Seccomp { syscalls: vec![baseline], ..Seccomp::empty(vec![guest]) };
        prop_assert_eq!(action, expected(&seccomp, guest, guest.audit_arch(), number, &registers));
    }

    #[test]
    fn vmm_filter_denies_only_denylist(
        (guest, number) in any_number(),
        registers in prop::array::uniform6(any_value()),
        foreign in prop::option::weighted(0.1, any::<u32>()),
    ) {
        let arch = foreign.unwrap_or(guest.audit_arch());
        let is_foreign = arch != guest.audit_arch() || (guest == Arch::X86_64 && number >= 0x4000_0000);
        let errno = nova_proto::syscalls::never::denial_errno(arch, number, &registers);
        let expected = match errno {
            _ if is_foreign => 0x8000_0000,
            Some(error) => 0x0005_0000 | u32::from(error),
            None => 0x7fff_0000,
        };
        prop_assert_eq!(run(&filter_for_vmm(guest), arch, number, &registers), expected);
    }
}

#[test]
fn vmm_filter_denies_af_vsock() {
    for arch in Arch::ALL {
        let socket = arch.syscall_number("socket").unwrap();
        let action_for = |family| run(&filter_for_vmm(arch), arch.audit_arch(), socket, &[family, 1, 0, 0, 0, 0]);
        assert_eq!(action_for(40), 0x0005_0001, "EPERM");
        assert_eq!(action_for(1), 0x7fff_0000, "the VMM needs Unix sockets to reach the supervisor");
    }
}

#[test]
fn vmm_filter_keeps_kata_cid() {
    for arch in Arch::ALL {
        let action = |name, [first, second]: [u64; 2]| {
            let number = arch.syscall_number(name).unwrap();
            run(&crate::filter_for_kata_vmm(arch), arch.audit_arch(), number, &[first, second, 0, 0, 0, 0])
        };

        for high in [0, 1 << 32] {
            assert_eq!(action("ioctl", [17, high | 0x4008_af60]), 0x0005_0000, "skipped");
            assert_eq!(action("prlimit64", [high | 99, 0]), 0x0005_0001, "EPERM");
        }
        assert_eq!(action("ioctl", [17, 0x4004_af61]), 0x7fff_0000, "QEMU must be able to start the device");
        assert_eq!(action("prlimit64", [0, 7]), 0x7fff_0000, "QEMU raises its own limits");
    }
}

#[test]
fn compares_boundary_values() {
    let values = [0, 1, u64::from(u32::MAX), 1 << 32, (1 << 32) + 1, 5 << 32, u64::MAX];
    for op in OPERATORS {
        for (value, register) in values.into_iter().flat_map(|value| values.map(|register| (value, register))) {
            let rule = allow_rule(&["read"], vec![Condition { index: 5, value, value_two: value & 3, op }]);
            let seccomp = Seccomp { syscalls: vec![rule], ..Seccomp::empty(vec![Arch::X86_64]) };
            let profile = Profile { seccomp, ..profile(|_| {}) };
            let registers = [0, 0, 0, 0, 0, register];

            let holds = match op {
                Operator::NotEqual => register as u32 != value as u32,
                Operator::AtLeast if value >> 32 == 0 => register as u32 >= value as u32,
                Operator::Greater if value >> 32 == 0 => register as u32 > value as u32,
                Operator::Less => register < value,
                Operator::AtMost => register <= value,
                Operator::Equal => register == value,
                Operator::AtLeast => register >= value,
                Operator::Greater => register > value,
                Operator::MaskedEqual => register & value == value & 3,
            };

            let action = run(&profile.plan(Arch::X86_64).filters[0], Arch::X86_64.audit_arch(), 0, &registers);
            assert_eq!(action == 0x7fff_0000, holds, "{register:#x} {op:?} {value:#x}");
        }
    }
}

#[test]
fn high_bits_do_not_bypass_imported_rules() {
    let socket = Arch::X86_64.syscall_number("socket").unwrap();
    for (op, value) in [("SCMP_CMP_NE", 16), ("SCMP_CMP_GT", 16), ("SCMP_CMP_GE", 17)] {
        let rule =
            json!({"names": ["socket"], "action": "SCMP_ACT_ALLOW", "args": [{"index": 0, "op": op, "value": value}]});
        let text = json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [rule]}).to_string();
        let profile = Profile { seccomp: import("foreign", &text, None).unwrap().seccomp, ..profile(|_| {}) };
        for (family, is_allowed) in [(17, true), (16, false), (1 << 32 | 16, false), (1 << 32 | 40, false)] {
            let registers = [family, 0, 0, 0, 0, 0];
            let action = run(&profile.plan(Arch::X86_64).filters[0], Arch::X86_64.audit_arch(), socket, &registers);
            assert_eq!(action == 0x7fff_0000, is_allowed, "filter: {op} with {family:#x}");
            let decision = profile.decide(&call("socket", registers, None));
            assert_eq!(decision.is_allowed(), is_allowed, "{op} with {family:#x}");
        }
    }
}
