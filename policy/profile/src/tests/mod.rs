//! Tests for profile parsing, hashing and decisions.

mod approvals;
mod bpf;
mod foreign;
mod proposals;

use std::collections::BTreeSet;

use nova_audit::SyscallReason;
use nova_proto::syscalls::never::{ALWAYS_DENIED, GUARDS};
use nova_proto::syscalls::{ExecFile, ExecTarget, PendingCall};
use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::seccomp::Operator::{AtLeast, AtMost, Equal, Greater, Less, MaskedEqual, NotEqual};
use super::seccomp::SYSCALL_ARG_COUNT;
use super::*;

const NO_ARGS: [u64; SYSCALL_ARG_COUNT] = [0; SYSCALL_ARG_COUNT];
const OPERATORS: [Operator; 7] = [NotEqual, Less, AtMost, Equal, AtLeast, Greater, MaskedEqual];

/// A valid profile for tests to modify.
fn document() -> Json {
    json!({
        "version": 1, "tenant": "t", "workload": "web", "image": format!("sha256:{}", "ab".repeat(32)), "serial": 3,
        "seccomp": {
            "defaultAction": "SCMP_ACT_ERRNO",
            "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_AARCH64"],
            "syscalls": [
                {"names": ["read", "write", "execve", "newfstatat"], "action": "SCMP_ACT_ALLOW"},
                {"names": ["socket"], "action": "SCMP_ACT_ALLOW", "args": [
                    {"index": 0, "value": 2, "op": "SCMP_CMP_EQ"},
                    {"index": 1, "value": 15, "valueTwo": 1, "op": "SCMP_CMP_MASKED_EQ"},
                    {"index": 2, "value": 0, "op": "SCMP_CMP_EQ"},
                ]},
            ],
        },
        "nova": {"programs": [{"path": "/app/web", "sha256": "01".repeat(32)}], "execute": ["/app/web", "/lib"]},
    })
}

fn profile(change: impl FnOnce(&mut Json)) -> Profile {
    let mut document = document();
    change(&mut document);
    Profile::parse(document.to_string().as_bytes()).unwrap()
}

fn parse_error(change: impl FnOnce(&mut Json)) -> String {
    let mut document = document();
    change(&mut document);
    Profile::parse(document.to_string().as_bytes()).unwrap_err().to_string()
}

fn allow_rule(names: &[&str], args: Vec<Condition>) -> Rule {
    Rule { names: names.iter().map(|name| (*name).to_owned()).collect(), action: Action::Allow, args }
}

/// Builds a pending x86-64 syscall.
fn call(name: &str, registers: [u64; SYSCALL_ARG_COUNT], target: Option<ExecTarget>) -> PendingCall {
    let number = Arch::X86_64.syscall_number(name).expect(name);
    PendingCall { id: 1, thread: 1, arch: Arch::X86_64.audit_arch(), number, registers, exec: target }
}

fn exec_target(files: &[(&str, Option<u8>)]) -> Option<ExecTarget> {
    let file = |(path, hash): &(&str, Option<u8>)| ExecFile {
        path: path.as_bytes().to_vec(),
        sha256: hash.map(|byte| [byte; 32]),
    };
    Some(ExecTarget { files: files.iter().map(file).collect(), ..ExecTarget::default() })
}

#[test]
fn rejects_invalid_profiles_with_remedy() {
    /// The expected message and the edit that causes it.
    type Case = (&'static str, fn(&mut Json));
    let cases: [Case; 15] = [
        ("unknown field `comment`", |p| p["comment"] = json!("x")),
        ("missing field `image`", |p| drop(p.as_object_mut().unwrap().remove("image"))),
        ("image digest", |p| p["image"] = json!("nginx:latest")),
        ("upgrade nova", |p| p["version"] = json!(2)),
        ("unknown syscall \"raed\"", |p| p["seccomp"]["syscalls"][0]["names"][0] = json!("raed")),
        ("SCMP_ACT_LOG", |p| p["seccomp"]["defaultAction"] = json!("SCMP_ACT_LOG")),
        ("use 0 to 5", |p| p["seccomp"]["syscalls"][1]["args"][0]["index"] = json!(6)),
        ("use a separate rule", |p| p["seccomp"]["syscalls"][1]["args"][0]["index"] = json!(1)),
        ("the output of sha256sum", |p| p["nova"]["programs"][0]["sha256"] = json!("AB")),
        ("without symlinks", |p| p["nova"]["programs"][0]["path"] = json!("/app/../bin/sh")),
        ("without symlinks", |p| p["nova"]["execute"][0] = json!("app")),
        ("terminal control characters", |p| p["nova"]["programs"][0]["path"] = json!("/app/web\u{1b}[1A\u{1b}[2K")),
        ("terminal control characters", |p| p["nova"]["execute"][0] = json!("/app/\u{202e}hsab")),
        ("list directories", |p| p["nova"]["execute"] = json!(vec![format!("/{}", "x".repeat(4000)); 20])),
        ("add execve", |p| p["seccomp"]["syscalls"][0]["names"] = json!(["read"])),
    ];

    for (want, change) in cases {
        let got = parse_error(change);
        assert!(got.contains(want), "{want}: {got}");
    }

    let errors = parse_error(|p| {
        p["version"] = json!(2);
        p["nova"]["execute"][0] = json!("");
    });
    assert_eq!(errors.lines().count(), 2, "both errors must be reported: {errors}");

    let text = document().to_string().replacen("\"serial\":3", "\"serial\":3,\"serial\":4", 1);
    assert!(Profile::parse(text.as_bytes()).is_err(), "duplicate keys must be rejected");

    let original = profile(|_| {});
    assert_eq!(Profile::parse(original.to_json().as_bytes()).unwrap(), original);
}

#[test]
fn could_allow_needs_name_and_hashes() {
    let could_allow_exec = |files: &[(&str, Option<u8>)]| could_allow(&call("execve", NO_ARGS, exec_target(files)));
    assert!(could_allow_exec(&[("/bin/sh", Some(1))]));
    assert!(!could_allow_exec(&[]) && !could_allow_exec(&[("", Some(1))]) && !could_allow_exec(&[("/bin/sh", None)]));
    assert!(!could_allow_exec(&[("/script", Some(1)), ("/interpreter", None)]), "every file must have a hash");

    for c in ['\u{1b}', '\u{ad}', '\u{200b}', '\u{202e}', '\u{2060}', '\u{feff}', '\u{e0041}'] {
        assert!(!could_allow_exec(&[(format!("/bin/{c}hs").as_str(), Some(1))]), "profiles cannot contain {c:?}");
    }

    assert!(!could_allow(&call("execve", NO_ARGS, None)));
    assert!(could_allow(&call("syslog", NO_ARGS, None)) && !could_allow(&call("mount", NO_ARGS, None)));
    assert!(!could_allow(&PendingCall { number: 9999, ..call("read", NO_ARGS, None) }), "unknown syscall");
}

#[test]
fn hashes_canonical_form() {
    let hash = profile(|_| {}).sha256();
    assert_eq!(hash, profile(|p| p["seccomp"]["syscalls"][0]["args"] = json!([])).sha256());
    assert_ne!(hash, profile(|p| p["serial"] = json!(4)).sha256());
    assert_ne!(hash, profile(|p| p["image"] = json!(format!("sha256:{}", "ac".repeat(32)))).sha256());
}

#[test]
fn schema_matches_profile_and_docs() {
    let schema = schema().unwrap();
    let original = serde_json::to_value(profile(|_| {})).unwrap();
    let keys = |value: &Json| value.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    for (schema_path, profile_path) in [
        ("", ""),
        ("/$defs/seccomp", "/seccomp"),
        ("/$defs/rule", "/seccomp/syscalls/1"),
        ("/$defs/condition", "/seccomp/syscalls/1/args/1"),
        ("/$defs/nova", "/nova"),
        ("/$defs/program", "/nova/programs/0"),
    ] {
        let properties = schema.pointer(&format!("{schema_path}/properties")).expect(schema_path);
        assert_eq!(keys(properties), keys(original.pointer(profile_path).expect(profile_path)), "{schema_path}");
    }

    nova_testkit::json_schema::assert_published("profiles", &schema);
}

#[test]
fn denies_forbidden_syscalls_even_if_listed() {
    let permissive = profile(|p| {
        let denied_names = ALWAYS_DENIED.iter().map(|call| call.name);
        let names: Vec<&str> = denied_names.chain(["clone", "clone3", "seccomp", "socket", "execve"]).collect();
        p["seccomp"]["syscalls"] = json!([{"names": names, "action": "SCMP_ACT_ALLOW"}]);
    });

    let denied = |errno| SyscallDecision { errno, reason: SyscallReason::NeverAllowed };
    for name in ALWAYS_DENIED.map(|call| call.name) {
        let call = call(name, NO_ARGS, None);
        assert_eq!((permissive.decide(&call), decide_while_recording(&call)), (denied(1), denied(1)), "{name}");
    }

    for (name, registers, errno) in [
        ("clone3", NO_ARGS, 38),
        ("clone", [0x1000_0000, 0, 0, 0, 0, 0], 1),
        ("seccomp", [1, 8, 0, 0, 0, 0], 1),
        // The kernel only uses the low 32 bits.
        ("seccomp", [1, 0xffff_ffff_0000_0009, 0, 0, 0, 0], 1),
        ("socket", [1 << 32 | 40, 1, 0, 0, 0, 0], 1),
    ] {
        let call = call(name, registers, None);
        assert_eq!((permissive.decide(&call), decide_while_recording(&call)), (denied(errno), denied(errno)), "{name}");
    }

    let without_namespaces = call("clone", [0x11, 0, 0, 0, 0, 0], None);
    assert_eq!(permissive.decide(&without_namespaces).reason, SyscallReason::Listed);

    let arch_count = |name: &str| Arch::ALL.iter().filter_map(|arch| arch.syscall_number(name)).count();
    assert!(tables::BASELINE_SYSCALLS.iter().all(|name| arch_count(name) > 0), "baseline contains an unknown syscall");
    assert!(tables::RISKY_SYSCALLS.iter().all(|(name, _)| arch_count(name) > 0 && !is_always_denied(name)));
}

#[test]
fn denylist_matches_kernel_numbers() {
    for call in ALWAYS_DENIED.into_iter().chain(GUARDS.map(|guard| guard.call)) {
        for arch in Arch::ALL {
            assert_eq!(call.number(arch.audit_arch()), arch.syscall_number(call.name), "{} of {arch:?}", call.name);
        }
        assert!(Arch::ALL.iter().any(|arch| arch.syscall_number(call.name).is_some()), "{}", call.name);
    }
}

#[test]
fn checks_program_and_interpreter_hashes() {
    let profile = profile(|p| {
        p["nova"]["programs"] = json!([
            {"path": "/app/web", "sha256": "01".repeat(32)},
            {"path": "/app/run.sh", "sha256": "02".repeat(32)},
            {"path": "/bin/sh", "sha256": "03".repeat(32)},
        ]);
    });

    let decide = |target| profile.decide(&call("execve", NO_ARGS, target));
    let listed = SyscallDecision { errno: 0, reason: SyscallReason::Listed };
    let denied = |reason| SyscallDecision { errno: 1, reason };
    for (files, want) in [
        (&[("/app/web", Some(1))][..], listed),
        (&[("/app/run.sh", Some(2)), ("/bin/sh", Some(3))], listed),
        (&[("/app/run.sh", Some(2)), ("/tmp/sh", Some(3))], denied(SyscallReason::ProgramNotListed)),
        (&[("/app/web", Some(9))], denied(SyscallReason::ProgramNotListed)),
        (&[("/app/web", None)], denied(SyscallReason::Unreadable)),
        (&[("", Some(1))], denied(SyscallReason::NoBackingFile)),
        (&[], SyscallDecision { errno: 2, reason: SyscallReason::NoBackingFile }),
    ] {
        assert_eq!(decide(exec_target(files)), want, "{files:?}");
    }

    assert_eq!(decide(None), denied(SyscallReason::Unreadable), "exec without a reported target");
    let without_execve = self::profile(|p| {
        p["seccomp"]["syscalls"][0]["names"] = json!(["read"]);
        p["nova"]["programs"] = json!([]);
    });
    assert_eq!(without_execve.decide(&call("execve", NO_ARGS, exec_target(&[]))).reason, SyscallReason::CallNotListed);
}

#[test]
fn checks_architecture_and_arguments() {
    let only_arm = profile(|p| p["seccomp"]["architectures"] = json!(["SCMP_ARCH_AARCH64"]));
    let read = call("read", NO_ARGS, None);
    assert_eq!(only_arm.decide(&read).reason, SyscallReason::ForeignArch);

    let both = profile(|_| {});
    assert_eq!(both.decide(&read).reason, SyscallReason::Listed);

    for foreign in
        [PendingCall { number: read.number | 0x4000_0000, ..read.clone() }, PendingCall { arch: 0x4000_0003, ..read }]
    {
        assert_eq!(both.decide(&foreign).reason, SyscallReason::ForeignArch);
        assert_eq!(decide_while_recording(&foreign).reason, SyscallReason::ForeignArch);
    }

    for (registers, want) in [
        ([2, 0x80001, 0, 0, 0, 0], SyscallReason::Listed),
        ([2, 3, 0, 0, 0, 0], SyscallReason::CallNotListed),
        ([17, 1, 0, 0, 0, 0], SyscallReason::CallNotListed),
    ] {
        assert_eq!(both.decide(&call("socket", registers, None)).reason, want, "{registers:?}");
    }
}

#[test]
fn unknown_syscall_gets_enosys() {
    let unknown = PendingCall { number: 999, ..call("read", NO_ARGS, None) };
    let enosys = SyscallDecision { errno: 38, reason: SyscallReason::UnknownCall };
    assert_eq!((profile(|_| {}).decide(&unknown), decide_while_recording(&unknown)), (enosys, enosys));
}

#[test]
fn recording_denies_uninspected_exec() {
    assert_eq!(decide_while_recording(&call("execve", NO_ARGS, None)).reason, SyscallReason::Unreadable);
}

/// Generates arbitrary seccomp sections over a small set of syscalls, so that rules and calls often coincide.
fn any_seccomp() -> impl Strategy<Value = Seccomp> {
    let op = prop::sample::select(OPERATORS.to_vec());
    let comparisons = prop::collection::btree_map(0..6u8, (any_value(), any_value(), op), 0..4);
    let condition = |(index, (value, value_two, op))| Condition { index, value, value_two, op };
    let args = comparisons.prop_map(move |by_index| by_index.into_iter().map(condition).collect::<Vec<_>>());
    let names = prop::collection::vec(prop::sample::select(SAMPLE_SYSCALLS.to_vec()), 1..6);
    let rule = (names, args).prop_map(|(names, args)| allow_rule(&names, args));
    let architectures = prop::sample::subsequence(Arch::ALL.to_vec(), 0..=2);
    let rules = prop::collection::vec(rule, 0..8);
    (architectures, rules).prop_map(|(architectures, syscalls)| Seccomp { syscalls, ..Seccomp::empty(architectures) })
}

/// Syscalls used in generated profiles and calls.
const SAMPLE_SYSCALLS: [&str; 12] = [
    "read",
    "write",
    "socket",
    "clone",
    "clone3",
    "seccomp",
    "execve",
    "mount",
    "io_uring_setup",
    "newfstatat",
    "open",
    "futex",
];

/// Generates values whose 32-bit halves often collide.
fn any_value() -> impl Strategy<Value = u64> {
    let half = prop::sample::select(vec![0u32, 1, 2, 8, 40, 0x1000_0000, u32::MAX]);
    prop_oneof![4 => (half.clone(), half).prop_map(|(high, low)| u64::from(high) << 32 | u64::from(low)), 1 => any::<u64>()]
}
