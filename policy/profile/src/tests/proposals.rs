//! Tests for proposing profiles from audit logs.

use super::*;

/// Builds an audit record as the syscall supervisor writes it.
fn record(name: &str, change: impl FnOnce(&mut Json)) -> String {
    let mut record = json!({
        "time": "2026-01-01T00:00:00Z", "kind": "syscall", "workload": "web", "tenant": "t", "pod_uid": "pod-web",
        "image": document()["image"], "profile": "", "call": name, "number": Arch::X86_64.syscall_number(name), "arch": "x86_64",
        "verdict": "recorded", "reason": "recorded", "count": 1,
    });
    change(&mut record);
    record.to_string() + "\n"
}

fn exec_record(tenant: &str, path: &str) -> String {
    record("execve", |l| {
        (l["tenant"], l["program"], l["sha256"]) = (json!(tenant), json!(path), json!("01".repeat(32)))
    })
}

fn options(from: Option<Profile>) -> ProposalOptions {
    ProposalOptions { tenant: None, workload: WorkloadId::new("web").unwrap(), image: None, from }
}

#[test]
fn allows_only_recorded_behaviour() {
    let log = [
        exec_record("t", "/app/web"),
        record("execve", |l| {
            l["program"] = json!("/app/run.sh");
            l["sha256"] = json!("02".repeat(32));
            l["interpreters"] = json!([{"path": "/bin/sh", "sha256": "03".repeat(32)}]);
        }),
        record("socket", |l| l["registers"] = json!([2, 0x80001, 6, 0, 0, 0])),
        record("listen", |_| {}),
        record("mount", |l| l["reason"] = json!("never_allowed")),
        record("bind", |l| l["workload"] = json!("other")),
        record("bind", |l| l["reason"] = json!("unanswered")),
        "{\"kind\":\"request\",\"workload\":\"web\"}\nhalf a li".to_owned(),
    ];

    let Proposal { profile, skipped, .. } = propose(&log.concat(), options(None)).unwrap();
    assert_eq!((profile.serial, profile.image.as_str()), (1, document()["image"].as_str().unwrap()));

    let reason = |name, registers, target| profile.decide(&call(name, registers, target)).reason;
    for name in ["read", "listen"] {
        assert_eq!(reason(name, NO_ARGS, None), SyscallReason::Listed, "{name}");
    }

    assert_eq!(reason("bind", NO_ARGS, None), SyscallReason::CallNotListed);
    assert_eq!(reason("socket", [2, 1, 0, 0, 0, 0], None), SyscallReason::Listed);
    assert_eq!(reason("socket", [2, 3, 0, 0, 0, 0], None), SyscallReason::CallNotListed, "a raw socket");
    assert_eq!(reason("socket", [2, 1, 262, 0, 0, 0], None), SyscallReason::CallNotListed, "MPTCP");
    assert_eq!(reason("execve", NO_ARGS, exec_target(&[("/app/web", Some(1))])), SyscallReason::Listed);
    assert_eq!(reason("execve", NO_ARGS, exec_target(&[("/bin/sh", Some(3))])), SyscallReason::Listed);
    assert_eq!(reason("execve", NO_ARGS, exec_target(&[("/bin/sh", Some(4))])), SyscallReason::ProgramNotListed);
    assert!(skipped.iter().any(|note| note.starts_with("mount")) && skipped.len() == 1, "{skipped:?}");
    assert_eq!(profile.nova.execute, ["/app/web", "/app/run.sh", "/bin/sh"]);
}

#[test]
fn reports_dropped_records() {
    let gap = |workload: &str, count: u64| {
        record("read", |l| {
            l["kind"] = json!("dropped");
            l["reason"] = json!("log_budget");
            l["workload"] = json!(workload);
            l["count"] = json!(count);
            l.as_object_mut().unwrap().retain(|key, _| !["call", "number", "arch"].contains(&key.as_str()));
        })
    };

    let log = [record("listen", |_| {}), gap("web", 40), gap("other", 100), gap("web", 2)].concat();
    let skipped = propose(&log, options(None)).unwrap().skipped;
    let notes: Vec<&String> = skipped.iter().collect();
    assert!(notes.len() == 1 && notes[0].starts_with("42 events") && notes[0].contains("bytes_per_hour"), "{notes:?}");
}

#[test]
fn skips_program_with_unprintable_name() {
    // The log's escaped form of a terminal control sequence.
    let log = exec_record("t", "/app/web") + &exec_record("t", r"/app/x\x1b[2K");
    let Proposal { profile, skipped, .. } = propose(&log, options(None)).unwrap();
    assert_eq!(profile.nova.programs.iter().map(|program| program.path.as_str()).collect::<Vec<_>>(), ["/app/web"]);
    assert!(skipped.len() == 1 && skipped.iter().all(|note| note.contains("printable characters")), "{skipped:?}");
}

#[test]
fn flags_writable_exec_dir_as_risk() {
    let log = exec_record("t", "/tmp/build/tool");
    let profile = propose(&log, options(None)).unwrap().profile;
    assert!(profile.nova.execute.contains(&"/tmp/build".to_owned()), "{:?}", profile.nova.execute);
    let changes = compare(None, &profile);
    let dir = changes.iter().find(|change| change.description == "/tmp/build").unwrap();
    assert_eq!(dir.role(), Some(Role::Security));
}

#[test]
fn allows_executing_loader() {
    let exec_with_loader = |loader: &str| {
        record("execve", |l| {
            l["program"] = json!("/app/web");
            l["sha256"] = json!("01".repeat(32));
            l["loader"] = json!(loader);
        })
    };

    let log = ["/nix/store/x-glibc/lib/ld.so", "/usr/lib/x86_64-linux-gnu/ld.so", ""].map(exec_with_loader).concat();
    let profile = propose(&log, options(None)).unwrap().profile;
    assert_eq!(profile.nova.execute, ["/app/web", "/nix/store/x-glibc/lib/ld.so", "/usr/lib/x86_64-linux-gnu/ld.so"]);
    assert_eq!(profile.nova.programs.len(), 1, "the loader must not be listed as a program");
}

#[test]
fn adds_baseline_to_imported_profile() {
    let imported = profile(|p| {
        p["seccomp"]["syscalls"] = json!([{"names": ["read", "listen"], "action": "SCMP_ACT_ALLOW"}]);
        p["nova"] = json!({"programs": [], "execute": []});
    });

    let log = exec_record("t", "/app/web");
    let next = propose(&log, options(Some(imported))).unwrap().profile;
    for name in ["read", "listen", "mmap", "exit_group"] {
        assert_eq!(next.decide(&call(name, NO_ARGS, None)).reason, SyscallReason::Listed, "{name}");
    }

    assert_eq!(next.nova.execute, ["/app/web"]);
}

#[test]
fn extends_live_profile_from_denial() {
    let live = profile(|_| {});
    let log = record("listen", |l| (l["verdict"], l["reason"]) = (json!("deny"), json!("call_not_listed")));
    let next = propose(&log, options(Some(live.clone()))).unwrap().profile;
    let changes = compare(Some(&live), &next);
    assert_eq!(changes.iter().map(|change| change.description.as_str()).collect::<Vec<_>>(), ["listen"]);
    assert_eq!(next.serial, live.serial + 1);
}

#[test]
fn reuses_executable_dir_of_live_profile() {
    let live = profile(|p| p["nova"]["execute"] = json!(["/lib", "/usr/bin"]));
    let log = exec_record("t", "/usr/bin/tool");
    let next = propose(&log, options(Some(live.clone()))).unwrap().profile;
    assert_eq!(next.nova.execute, live.nova.execute);
    let exec = call("execve", NO_ARGS, exec_target(&[("/usr/bin/tool", Some(1))]));
    assert_eq!(next.decide(&exec).reason, SyscallReason::Listed);
}

#[test]
fn collapses_excess_paths_into_dirs() {
    let exec = |number: u32| {
        let path = if number == 0 { "/usr/lib/helper".to_owned() } else { format!("/usr/bin/tool-{number}") };
        exec_record("t", &path)
    };

    let log: String = (0..300).map(exec).collect();
    let profile = propose(&log, options(None)).unwrap().profile;
    assert_eq!(profile.nova.execute, ["/usr/lib/helper", "/usr/bin"]);
    assert_eq!(profile.nova.programs.len(), 300);
}

#[test]
fn rejects_empty_log_or_multiple_images() {
    let propose_error = |log: &str| propose(log, options(None)).expect_err("propose must fail").to_string();
    assert!(propose_error("").contains("record it first"));

    let other = record("listen", |l| l["image"] = json!(format!("sha256:{}", "cd".repeat(32))));
    let both = record("listen", |_| {}) + &other;
    assert!(propose_error(&both).contains("--image"));

    let image = ImageDigest::new(format!("sha256:{}", "cd".repeat(32))).unwrap();
    let chosen = propose(&both, ProposalOptions { image: Some(image.clone()), ..options(None) }).unwrap();
    assert_eq!(chosen.profile.image, image);
}

#[test]
fn keeps_tenants_apart() {
    let log = exec_record("other", "/bin/id") + &exec_record("t", "/app/web");
    assert!(propose(&log, options(None)).unwrap_err().to_string().contains("--tenant"));

    let other = |from| ProposalOptions { tenant: Some("other".parse().unwrap()), ..options(from) };
    let chosen = propose(&log, other(None)).unwrap().profile;
    assert_eq!((chosen.tenant.as_str(), chosen.nova.execute), ("other", vec!["/bin/id".to_owned()]));

    let live = profile(|_| {});
    assert_eq!(propose(&log, options(Some(live.clone()))).unwrap().profile.nova, live.nova);
    assert!(propose(&log, other(Some(live))).is_err());
}

#[test]
fn warns_about_executable_directories() {
    let warnings = |path, from| propose(&exec_record("t", path), options(from)).unwrap().warnings.concat();
    assert_eq!(warnings("/app/web", None), "");
    let staged = warnings("/var/tools/tool", None);
    assert!(staged.contains("/var/tools") && staged.contains("EXDEV"), "{staged}");
    assert!(warnings("/app/web", Some(profile(|_| {}))).contains("every program in /lib"));
}

#[test]
fn keeps_unlimited_execute_of_live_profile() {
    let live = profile(|p| p["nova"]["execute"] = json!([]));
    let next = propose(&exec_record("t", "/bin/id"), options(Some(live))).unwrap().profile;
    assert!(next.nova.execute.is_empty() && next.nova.programs.len() == 2, "{:?}", next.nova);
}
