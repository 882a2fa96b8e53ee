//! From a log to a profile.

use super::*;

/// A line of the audit log, as the syscall supervisor writes it.
fn line(name: &str, change: impl FnOnce(&mut Json)) -> String {
    let mut line = json!({
        "time": "2026-01-01T00:00:00Z", "kind": "syscall", "workload": "web", "tenant": "t", "pod_uid": "pod-web",
        "image": document()["image"], "profile": "", "call": name, "number": Arch::X86_64.number(name), "arch": "x86_64",
        "verdict": "recorded", "reason": "recorded", "count": 1,
    });
    change(&mut line);
    line.to_string() + "\n"
}

fn subject(from: Option<Profile>) -> Subject {
    Subject { tenant: None, workload: WorkloadId::new("web").expect("an id"), image: None, from }
}

fn started(path: &str, byte: u8) -> Option<Start> {
    start(&[(path, Some(byte))])
}

#[test]
fn a_recorded_app_gets_a_profile_that_allows_what_it_did_and_nothing_else() {
    let log = [
        line("execve", |l| (l["program"], l["sha256"]) = (json!("/app/web"), json!("01".repeat(32)))),
        line("execve", |l| {
            (l["program"], l["sha256"]) = (json!("/app/run.sh"), json!("02".repeat(32)));
            l["interpreters"] = json!([{"path": "/bin/sh", "sha256": "03".repeat(32)}]);
        }),
        line("socket", |l| l["registers"] = json!([2, 0x80001, 6, 0, 0, 0])),
        line("listen", |_| {}),
        line("mount", |l| l["reason"] = json!("never_allowed")),
        line("bind", |l| l["workload"] = json!("other")),
        line("bind", |l| l["reason"] = json!("unanswered")),
        "{\"kind\":\"request\",\"workload\":\"web\"}\nhalf a li".to_owned(),
    ];
    let Proposal { profile, left_out, .. } = propose(&log.concat(), subject(None)).expect("a proposal");
    assert_eq!((profile.serial, profile.image.as_str()), (1, document()["image"].as_str().expect("a text")));
    let reason = |name, registers, start| profile.decide(&call(name, registers, start)).reason;
    let none = [0; REGISTERS];
    for name in ["read", "listen"] {
        assert_eq!(reason(name, none, None), Reason::Listed, "{name}");
    }
    assert_eq!(reason("bind", none, None), Reason::CallNotListed);
    assert_eq!(reason("socket", [2, 1, 0, 0, 0, 0], None), Reason::Listed);
    assert_eq!(reason("socket", [2, 3, 0, 0, 0, 0], None), Reason::CallNotListed, "a raw socket");
    assert_eq!(reason("socket", [2, 1, 262, 0, 0, 0], None), Reason::CallNotListed, "MPTCP");
    assert_eq!(reason("execve", none, started("/app/web", 1)), Reason::Listed);
    assert_eq!(reason("execve", none, started("/bin/sh", 3)), Reason::Listed);
    assert_eq!(reason("execve", none, started("/bin/sh", 4)), Reason::ProgramNotListed);
    assert!(left_out.iter().any(|line| line.starts_with("mount")) && left_out.len() == 1, "{left_out:?}");
    assert_eq!(profile.nova.execute, ["/app/web", "/app/run.sh", "/bin/sh"]);
}

#[test]
fn a_recording_with_gaps_says_so() {
    let gap = |workload: &str, count: u64| {
        line("read", |l| {
            (l["kind"], l["reason"]) = (json!("left_out"), json!("log_budget"));
            (l["workload"], l["count"]) = (json!(workload), json!(count));
            l.as_object_mut().expect("a map").retain(|key, _| !["call", "number", "arch"].contains(&key.as_str()));
        })
    };
    let log = [line("listen", |_| {}), gap("web", 40), gap("other", 100), gap("web", 2)].concat();
    let left_out = propose(&log, subject(None)).expect("a proposal").left_out;
    let told: Vec<&String> = left_out.iter().collect();
    assert!(told.len() == 1 && told[0].starts_with("42 events") && told[0].contains("bytes_per_hour"), "{told:?}");
}

#[test]
fn a_program_whose_name_no_profile_takes_is_left_out_and_told() {
    let start = |path: &str| line("execve", |l| (l["program"], l["sha256"]) = (json!(path), json!("01".repeat(32))));
    // As the log writes an escape sequence.
    let log = start("/app/web") + &start(r"/app/x\x1b[2K");
    let Proposal { profile, left_out, .. } = propose(&log, subject(None)).expect("a proposal");
    assert_eq!(profile.nova.programs.iter().map(|program| program.path.as_str()).collect::<Vec<_>>(), ["/app/web"]);
    assert!(left_out.len() == 1 && left_out.iter().all(|line| line.contains("plain letters")), "{left_out:?}");
}

#[test]
fn a_program_that_the_app_builds_itself_may_start_in_its_folder_which_is_a_risk() {
    let log = line("execve", |l| (l["program"], l["sha256"]) = (json!("/tmp/build/tool"), json!("01".repeat(32))));
    let profile = propose(&log, subject(None)).expect("a proposal").profile;
    assert!(profile.nova.execute.contains(&"/tmp/build".to_owned()), "{:?}", profile.nova.execute);
    let changes = compare(None, &profile);
    let folder = changes.iter().find(|change| change.what == "/tmp/build").expect("it is told");
    assert_eq!(folder.role(), Some(Role::Security));
}

#[test]
fn the_loader_of_a_program_may_be_executed_too_wherever_it_is() {
    let started = |loader: &str| {
        line("execve", |l| {
            (l["program"], l["sha256"]) = (json!("/app/web"), json!("01".repeat(32)));
            l["loader"] = json!(loader);
        })
    };
    let log = ["/nix/store/x-glibc/lib/ld.so", "/usr/lib/x86_64-linux-gnu/ld.so", ""].map(started).concat();
    let profile = propose(&log, subject(None)).expect("a proposal").profile;
    assert_eq!(profile.nova.execute, ["/app/web", "/nix/store/x-glibc/lib/ld.so", "/usr/lib/x86_64-linux-gnu/ld.so"]);
    assert_eq!(profile.nova.programs.len(), 1, "it starts nothing by itself");
}

#[test]
fn an_imported_profile_gets_what_every_program_needs() {
    let imported = profile(|p| {
        p["seccomp"]["syscalls"] = json!([{"names": ["read", "listen"], "action": "SCMP_ACT_ALLOW"}]);
        p["nova"] = json!({"programs": [], "execute": []});
    });
    let log = line("execve", |l| (l["program"], l["sha256"]) = (json!("/app/web"), json!("01".repeat(32))));
    let next = propose(&log, subject(Some(imported))).expect("a proposal").profile;
    for name in ["read", "listen", "mmap", "exit_group"] {
        assert_eq!(next.decide(&call(name, [0; REGISTERS], None)).reason, Reason::Listed, "{name}");
    }
    assert_eq!(next.nova.execute, ["/app/web"]);
}

#[test]
fn a_denial_becomes_a_change_of_the_live_profile() {
    let live = profile(|_| {});
    let log = line("listen", |l| (l["verdict"], l["reason"]) = (json!("deny"), json!("call_not_listed")));
    let next = propose(&log, subject(Some(live.clone()))).expect("a proposal").profile;
    let changes = compare(Some(&live), &next);
    assert_eq!(changes.iter().map(|change| change.what.as_str()).collect::<Vec<_>>(), ["listen"]);
    assert_eq!(next.serial, live.serial + 1);
}

#[test]
fn a_folder_of_the_live_profile_stands_for_the_programs_in_it() {
    let live = profile(|p| p["nova"]["execute"] = json!(["/lib", "/usr/bin"]));
    let log = line("execve", |l| (l["program"], l["sha256"]) = (json!("/usr/bin/tool"), json!("01".repeat(32))));
    let next = propose(&log, subject(Some(live.clone()))).expect("a proposal").profile;
    assert_eq!(next.nova.execute, live.nova.execute);
    assert_eq!(next.decide(&call("execve", [0; REGISTERS], started("/usr/bin/tool", 1))).reason, Reason::Listed);
}

#[test]
fn folders_stand_for_more_programs_than_a_guest_takes_paths() {
    let start = |number: u32| {
        let path = if number == 0 { "/usr/lib/helper".to_owned() } else { format!("/usr/bin/tool-{number}") };
        line("execve", |l| (l["program"], l["sha256"]) = (json!(path), json!("01".repeat(32))))
    };
    let log: String = (0..300).map(start).collect();
    let profile = propose(&log, subject(None)).expect("a proposal").profile;
    assert_eq!(profile.nova.execute, ["/usr/lib/helper", "/usr/bin"]);
    assert_eq!(profile.nova.programs.len(), 300);
}

#[test]
fn a_log_without_the_app_or_with_two_of_its_images_says_what_to_do() {
    let refused = |log: &str| propose(log, subject(None)).expect_err("refused").to_string();
    assert!(refused("").contains("record it first"));
    let other = line("listen", |l| l["image"] = json!(format!("sha256:{}", "cd".repeat(32))));
    let both = line("listen", |_| {}) + &other;
    assert!(refused(&both).contains("--image"));
    let image = ImageDigest::new(format!("sha256:{}", "cd".repeat(32))).expect("a digest");
    let chosen = propose(&both, Subject { image: Some(image.clone()), ..subject(None) }).expect("a proposal");
    assert_eq!(chosen.profile.image, image);
}

fn exec_line(tenant: &str, path: &str) -> String {
    line("execve", |l| (l["tenant"], l["program"], l["sha256"]) = (json!(tenant), json!(path), json!("01".repeat(32))))
}

#[test]
fn keeps_tenants_apart() {
    let log = exec_line("other", "/bin/id") + &exec_line("t", "/app/web");
    assert!(propose(&log, subject(None)).expect_err("ambiguous").to_string().contains("--tenant"));
    let other = |from| Subject { tenant: Some("other".parse().expect("an id")), ..subject(from) };
    let chosen = propose(&log, other(None)).expect("a proposal").profile;
    assert_eq!((chosen.tenant.as_str(), chosen.nova.execute), ("other", vec!["/bin/id".to_owned()]));
    let live = profile(|_| {});
    assert_eq!(propose(&log, subject(Some(live.clone()))).expect("a proposal").profile.nova, live.nova);
    assert!(propose(&log, other(Some(live))).is_err());
}

#[test]
fn warns_about_executable_directories() {
    let warnings = |path, from| propose(&exec_line("t", path), subject(from)).expect("a proposal").warnings.concat();
    assert_eq!(warnings("/app/web", None), "");
    let staged = warnings("/var/tools/tool", None);
    assert!(staged.contains("/var/tools") && staged.contains("EXDEV"), "{staged}");
    assert!(warnings("/app/web", Some(profile(|_| {}))).contains("every program in /lib"));
}

#[test]
fn keeps_unlimited_execute_of_live_profile() {
    let live = profile(|p| p["nova"]["execute"] = json!([]));
    let next = propose(&exec_line("t", "/bin/id"), subject(Some(live))).expect("a proposal").profile;
    assert!(next.nova.execute.is_empty() && next.nova.programs.len() == 2, "{:?}", next.nova);
}
