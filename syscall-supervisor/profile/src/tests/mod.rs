//! Profiles: strict to read, bound to what they are for, and never more than the tables allow.

mod approvals;
mod bpf;
mod foreign;
mod proposals;

use std::collections::BTreeSet;

use nova_proto::syscalls::never::{GUARDS, NEVER};
use nova_proto::syscalls::{Call, File, Start};
use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::seccomp::REGISTERS;
use super::*;

/// What the tests change.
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
    Profile::parse(document.to_string().as_bytes()).expect("a profile")
}

fn refused(change: impl FnOnce(&mut Json)) -> String {
    let mut document = document();
    change(&mut document);
    Profile::parse(document.to_string().as_bytes()).expect_err("refused").to_string()
}

/// A call on x86-64.
fn call(name: &str, registers: [u64; REGISTERS], start: Option<Start>) -> Call {
    let number = Arch::X86_64.number(name).expect(name);
    Call { id: 1, thread: 1, arch: Arch::X86_64.audit(), number, registers, start }
}

fn start(files: &[(&str, Option<u8>)]) -> Option<Start> {
    let file = |(path, hash): &(&str, Option<u8>)| File {
        path: path.as_bytes().to_vec(),
        sha256: hash.map(|byte| [byte; 32]),
    };
    Some(Start { files: files.iter().map(file).collect(), ..Start::default() })
}

#[test]
fn a_profile_is_read_strictly_and_every_mistake_says_what_to_do() {
    /// What is told of a change.
    type Mistake = (&'static str, fn(&mut Json));
    let mistakes: [Mistake; 15] = [
        ("unknown field `comment`", |p| p["comment"] = json!("x")),
        ("missing field `image`", |p| drop(p.as_object_mut().expect("a map").remove("image"))),
        ("image digest", |p| p["image"] = json!("nginx:latest")),
        ("use a newer nova", |p| p["version"] = json!(2)),
        ("no call is named \"raed\"", |p| p["seccomp"]["syscalls"][0]["names"][0] = json!("raed")),
        ("SCMP_ACT_LOG", |p| p["seccomp"]["defaultAction"] = json!("SCMP_ACT_LOG")),
        ("write 0 to 5", |p| p["seccomp"]["syscalls"][1]["args"][0]["index"] = json!(6)),
        ("write two rules", |p| p["seccomp"]["syscalls"][1]["args"][0]["index"] = json!(1)),
        ("what sha256sum prints", |p| p["nova"]["programs"][0]["sha256"] = json!("AB")),
        ("without links", |p| p["nova"]["programs"][0]["path"] = json!("/app/../bin/sh")),
        ("without links", |p| p["nova"]["execute"][0] = json!("app")),
        ("how a terminal shows it", |p| p["nova"]["programs"][0]["path"] = json!("/app/web\u{1b}[1A\u{1b}[2K")),
        ("how a terminal shows it", |p| p["nova"]["execute"][0] = json!("/app/\u{202e}hsab")),
        ("name folders", |p| p["nova"]["execute"] = json!(vec![format!("/{}", "x".repeat(4000)); 20])),
        ("add execve", |p| p["seccomp"]["syscalls"][0]["names"] = json!(["read"])),
    ];
    for (want, change) in mistakes {
        let got = refused(change);
        assert!(got.contains(want), "{want}: {got}");
    }
    let two = refused(|p| {
        p["version"] = json!(2);
        p["nova"]["execute"][0] = json!("");
    });
    assert_eq!(two.lines().count(), 2, "all mistakes at once: {two}");
    let text = document().to_string().replacen("\"serial\":3", "\"serial\":3,\"serial\":4", 1);
    assert!(Profile::parse(text.as_bytes()).is_err(), "a member twice");
    let written = profile(|_| {});
    assert_eq!(Profile::parse(written.to_json().as_bytes()).expect("its own text"), written);
}

#[test]
fn what_could_stand_in_a_profile_has_a_name_and_files_that_were_read() {
    let start_of = |files: &[(&str, Option<u8>)]| could_allow(&call("execve", [0; REGISTERS], start(files)));
    assert!(start_of(&[("/bin/sh", Some(1))]));
    assert!(!start_of(&[]) && !start_of(&[("", Some(1))]) && !start_of(&[("/bin/sh", None)]));
    assert!(!start_of(&[("/script", Some(1)), ("/interpreter", None)]), "each of them");
    for letter in ['\u{1b}', '\u{ad}', '\u{200b}', '\u{202e}', '\u{2060}', '\u{feff}', '\u{e0041}'] {
        assert!(!start_of(&[(format!("/bin/{letter}hs").as_str(), Some(1))]), "no profile takes that name: {letter:?}");
    }
    assert!(!could_allow(&call("execve", [0; REGISTERS], None)));
    assert!(could_allow(&call("syslog", [0; REGISTERS], None)) && !could_allow(&call("mount", [0; REGISTERS], None)));
    assert!(!could_allow(&Call { number: 9999, ..call("read", [0; REGISTERS], None) }), "a call without a name");
}

#[test]
fn the_hash_is_of_what_a_profile_says_and_not_of_how_it_is_written() {
    let hash = profile(|_| {}).sha256();
    assert_eq!(hash, profile(|p| p["seccomp"]["syscalls"][0]["args"] = json!([])).sha256());
    assert_ne!(hash, profile(|p| p["serial"] = json!(4)).sha256());
    assert_ne!(hash, profile(|p| p["image"] = json!(format!("sha256:{}", "ac".repeat(32)))).sha256());
}

#[test]
fn the_schema_has_every_member_of_a_profile_and_no_other_and_stands_in_the_documentation() {
    let schema = schema().expect("JSON");
    let written = serde_json::to_value(profile(|_| {})).expect("JSON");
    let keys = |value: &Json| value.as_object().expect("a map").keys().cloned().collect::<BTreeSet<_>>();
    for (at, of) in [
        ("", ""),
        ("/$defs/seccomp", "/seccomp"),
        ("/$defs/rule", "/seccomp/syscalls/1"),
        ("/$defs/condition", "/seccomp/syscalls/1/args/1"),
        ("/$defs/nova", "/nova"),
        ("/$defs/program", "/nova/programs/0"),
    ] {
        let properties = schema.pointer(&format!("{at}/properties")).expect(at);
        assert_eq!(keys(properties), keys(written.pointer(of).expect(of)), "{at}");
    }
    let document: Json = serde_json::from_str(include_str!("../../../../docs/profiles.schema.json")).expect("JSON");
    assert!(document == schema, "renew it: cargo run -p nova-policy -- profile schema > docs/profiles.schema.json");
}

#[test]
fn what_is_never_allowed_is_refused_whatever_a_profile_says() {
    let greedy = profile(|p| {
        let never = NEVER.iter().map(|call| call.name);
        let names: Vec<&str> = never.chain(["clone", "clone3", "seccomp", "socket", "execve"]).collect();
        p["seccomp"]["syscalls"] = json!([{"names": names, "action": "SCMP_ACT_ALLOW"}]);
    });
    let none = [0; REGISTERS];
    let refused = |errno| Decision { errno, reason: Reason::NeverAllowed };
    for name in NEVER.map(|call| call.name) {
        let call = call(name, none, None);
        assert_eq!((greedy.decide(&call), decide_while_recording(&call)), (refused(1), refused(1)), "{name}");
    }
    for (name, registers, errno) in [
        ("clone3", none, 38),
        ("clone", [0x1000_0000, 0, 0, 0, 0, 0], 1),
        ("seccomp", [1, 8, 0, 0, 0, 0], 1),
        // The kernel looks at the lower half.
        ("seccomp", [1, 0xffff_ffff_0000_0009, 0, 0, 0, 0], 1),
        ("socket", [1 << 32 | 40, 1, 0, 0, 0, 0], 1),
    ] {
        let call = call(name, registers, None);
        assert_eq!((greedy.decide(&call), decide_while_recording(&call)), (refused(errno), refused(errno)), "{name}");
    }
    assert_eq!(greedy.decide(&call("clone", [0x11, 0, 0, 0, 0, 0], None)).reason, Reason::Listed, "a thread");
    let numbers = |name: &str| Arch::ALL.iter().filter_map(|arch| arch.number(name)).count();
    assert!(tables::BASELINE.iter().all(|name| numbers(name) > 0), "a name that no architecture has");
    assert!(tables::RISKS.iter().all(|(name, _)| numbers(name) > 0 && !is_never(name)));
}

#[test]
fn the_table_of_calls_that_guests_and_nodes_refuse_has_the_kernels_numbers() {
    for call in NEVER.into_iter().chain(GUARDS.map(|guard| guard.call)) {
        for arch in Arch::ALL {
            assert_eq!(call.number(arch.audit()), arch.number(call.name), "{} of {arch:?}", call.name);
        }
        assert!(Arch::ALL.iter().any(|arch| arch.number(call.name).is_some()), "{}", call.name);
    }
}

#[test]
fn programs_are_judged_by_path_and_content_and_so_is_every_interpreter() {
    let profile = profile(|p| {
        p["nova"]["programs"] = json!([
            {"path": "/app/web", "sha256": "01".repeat(32)},
            {"path": "/app/run.sh", "sha256": "02".repeat(32)},
            {"path": "/bin/sh", "sha256": "03".repeat(32)},
        ]);
    });
    let decide = |start| profile.decide(&call("execve", [0; REGISTERS], start));
    let refused = |reason| Decision { errno: 1, reason };
    for (files, want) in [
        (&[("/app/web", Some(1))][..], Decision { errno: 0, reason: Reason::Listed }),
        (&[("/app/run.sh", Some(2)), ("/bin/sh", Some(3))], Decision { errno: 0, reason: Reason::Listed }),
        (&[("/app/run.sh", Some(2)), ("/tmp/sh", Some(3))], refused(Reason::ProgramNotListed)),
        (&[("/app/web", Some(9))], refused(Reason::ProgramNotListed)),
        (&[("/app/web", None)], refused(Reason::Unreadable)),
        (&[("", Some(1))], refused(Reason::NoBackingFile)),
        (&[], Decision { errno: 2, reason: Reason::NoBackingFile }),
    ] {
        assert_eq!(decide(start(files)), want, "{files:?}");
    }
    assert_eq!(decide(None), refused(Reason::Unreadable), "nobody said what would start");
    let unnamed = profile_without_execve();
    assert_eq!(unnamed.decide(&call("execve", [0; REGISTERS], start(&[]))).reason, Reason::CallNotListed);
}

fn profile_without_execve() -> Profile {
    profile(|p| {
        p["seccomp"]["syscalls"][0]["names"] = json!(["read"]);
        p["nova"]["programs"] = json!([]);
    })
}

#[test]
fn calls_of_other_architectures_and_x32_are_foreign_and_conditions_count() {
    let only_arm = profile(|p| p["seccomp"]["architectures"] = json!(["SCMP_ARCH_AARCH64"]));
    let read = call("read", [0; REGISTERS], None);
    assert_eq!(only_arm.decide(&read).reason, Reason::ForeignArch);
    let both = profile(|_| {});
    assert_eq!(both.decide(&read).reason, Reason::Listed);
    for foreign in [Call { number: read.number | 0x4000_0000, ..read.clone() }, Call { arch: 0x4000_0003, ..read }] {
        assert_eq!(both.decide(&foreign).reason, Reason::ForeignArch);
        assert_eq!(decide_while_recording(&foreign).reason, Reason::ForeignArch);
    }
    for (registers, want) in [
        ([2, 0x80001, 0, 0, 0, 0], Reason::Listed),
        ([2, 3, 0, 0, 0, 0], Reason::CallNotListed),
        ([17, 1, 0, 0, 0, 0], Reason::CallNotListed),
    ] {
        assert_eq!(both.decide(&call("socket", registers, None)).reason, want, "{registers:?}");
    }
}

#[test]
fn unknown_syscall_gets_enosys() {
    let unknown = Call { number: 999, ..call("read", [0; REGISTERS], None) };
    let absent = Decision { errno: 38, reason: Reason::UnknownCall };
    assert_eq!((profile(|_| {}).decide(&unknown), decide_while_recording(&unknown)), (absent, absent));
}

#[test]
fn recording_denies_uninspected_exec() {
    assert_eq!(decide_while_recording(&call("execve", [0; REGISTERS], None)).reason, Reason::Unreadable);
}

/// Any profile that can be written, mostly about a few calls, so that random ones meet.
fn any_seccomp() -> impl Strategy<Value = Seccomp> {
    use Operator::{AtLeast, AtMost, Equal, Greater, Less, MaskedEqual, NotEqual};
    let op = prop::sample::select(vec![NotEqual, Less, AtMost, Equal, AtLeast, Greater, MaskedEqual]);
    let condition = (0..6u8, any_value(), any_value(), op).prop_map(|(index, value, value_two, op)| Condition {
        index,
        value,
        value_two,
        op,
    });
    let args = prop::collection::btree_map(0..6u8, condition, 0..4)
        .prop_map(|all| all.into_iter().map(|(index, condition)| Condition { index, ..condition }).collect::<Vec<_>>());
    let names = prop::collection::vec(prop::sample::select(CALLS.to_vec()), 1..6);
    let rule = (names, args).prop_map(|(names, args)| Rule {
        names: names.into_iter().map(str::to_owned).collect(),
        action: Action::Allow,
        args,
    });
    let architectures = prop::sample::subsequence(Arch::ALL.to_vec(), 0..=2);
    (architectures, prop::collection::vec(rule, 0..8)).prop_map(|(architectures, syscalls)| Seccomp {
        default_action: DefaultAction::Refuse,
        architectures,
        syscalls,
    })
}

/// Calls that random profiles and programs are about.
const CALLS: [&str; 12] = [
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

/// Numbers whose halves are often alike.
fn any_value() -> impl Strategy<Value = u64> {
    let half = prop::sample::select(vec![0u32, 1, 2, 8, 40, 0x1000_0000, u32::MAX]);
    prop_oneof![4 => (half.clone(), half).prop_map(|(high, low)| u64::from(high) << 32 | u64::from(low)), 1 => any::<u64>()]
}
