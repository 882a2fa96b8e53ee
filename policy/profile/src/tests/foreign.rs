//! Tests for importing and exporting third-party seccomp profiles.

use super::*;

fn imported(text: &str) -> ImportedSeccomp {
    import("foreign", text, None).unwrap()
}

fn allowed(seccomp: &Seccomp, arch: Arch) -> Vec<String> {
    seccomp.allowed(arch).keys().map(|number| arch.syscall_name(*number)).collect()
}

#[test]
fn round_trips_export_and_import() {
    let profile = profile(|p| p["seccomp"]["syscalls"][0]["names"] = json!(["clone", "execve", "read"]));
    for text in [export_oci(&profile), export_spo(&profile)].map(|text| text.unwrap()) {
        let expected = ImportedSeccomp { seccomp: profile.seccomp.clone(), skipped: BTreeSet::new() };
        assert_eq!(imported(&text), expected, "{text}");
    }

    let config = json!({"ociVersion": "1.2.0", "linux": {"seccomp": profile.seccomp}}).to_string();
    assert_eq!(imported(&config).seccomp, profile.seccomp, "a container's config.json");

    let large = Condition { index: 0, value: u64::MAX, value_two: 0, op: Operator::Equal };
    let mut profile = profile;
    profile.seccomp.syscalls[1].args = vec![large];
    assert!(export_spo(&profile).expect_err("export must fail").to_string().contains("SCMP_CMP_MASKED_EQ"));
}

/// Simulates a container runtime on an exported file. Returns the errno, or 0 if allowed.
fn runtime_errno(text: &str, call: &str, register: u64) -> u64 {
    let file: Json = serde_json::from_str(text).unwrap();
    let matches_rule = |rule: &&Json| {
        let condition = |arg: &Json| serde_json::from_value::<Condition>(arg.clone()).unwrap();
        let mut args = rule["args"].as_array().into_iter().flatten().map(condition);
        rule["names"].as_array().unwrap().contains(&json!(call))
            && args.all(|condition| condition.holds(&[register; SYSCALL_ARG_COUNT]))
    };

    match file["syscalls"].as_array().unwrap().iter().find(matches_rule) {
        Some(rule) if rule["action"] == "SCMP_ACT_ALLOW" => 0,
        Some(rule) => rule["errnoRet"].as_u64().unwrap(),
        None => 1,
    }
}

#[test]
fn export_enforces_denylist() {
    let permissive = profile(|p| {
        let names = ["clone", "clone3", "execve", "mount", "seccomp", "socket"];
        p["seccomp"]["syscalls"] = json!([{"names": names, "action": "SCMP_ACT_ALLOW"}]);
    });

    let text = export_oci(&permissive).unwrap();
    for (call, register, errno) in [
        ("execve", 0, 0),
        ("mount", 0, 1),
        ("clone3", 0, 38),
        ("clone", 0x11, 0),
        ("clone", 0x1000_0011, 1),
        ("seccomp", 1, 0),
        ("seccomp", 9, 1),
        ("socket", 2, 0),
        ("socket", 40, 1),
        // The kernel only uses the low 32 bits.
        ("socket", 1 << 32 | 40, 1),
    ] {
        assert_eq!(runtime_errno(&text, call, register), errno, "{call} with {register:#x}: {text}");
    }
}

#[test]
fn export_merges_conditions_with_guards() {
    let export = |call: &str, condition: Json| {
        let rule = json!({"names": [call], "action": "SCMP_ACT_ALLOW", "args": [condition]});
        export_oci(&profile(|p| p["seccomp"]["syscalls"][1] = rule))
    };

    let compare = |op: &str, value: u64| json!({"index": 0, "op": op, "value": value});
    let kind = json!({"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": 0xff, "valueTwo": 0x11});
    for (call, condition, allowed, denied) in [
        ("socket", compare("SCMP_CMP_EQ", 44), 44, 2),
        ("socket", compare("SCMP_CMP_LT", 38), 37, 39),
        ("socket", compare("SCMP_CMP_LE", 38), 38, 39),
        ("socket", compare("SCMP_CMP_LT", 46), 39, 40),
        ("socket", compare("SCMP_CMP_NE", 40), 39, 1 << 32 | 40),
        ("clone", kind.clone(), 0x311, 0x312),
        ("clone", kind, 0x11, 0x1000_0011),
    ] {
        let text = export(call, condition).unwrap();
        assert_eq!([allowed, denied].map(|register| runtime_errno(&text, call, register)), [0, 1], "{text}");
    }

    for condition in [compare("SCMP_CMP_EQ", 40), compare("SCMP_CMP_GT", 2)] {
        let error = export("socket", condition).expect_err("export must fail").to_string();
        assert!(error.contains("for each value"), "{error}");
    }
}

#[test]
fn skips_and_reports_conflicting_rules() {
    let text = json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "architectures": ["SCMP_ARCH_X86_64"],
        "syscalls": [
            {"names": ["personality"], "action": "SCMP_ACT_ERRNO", "errnoRet": 13},
            {"names": ["socket"], "action": "SCMP_ACT_KILL", "args": [{"index": 0, "value": 16, "op": "SCMP_CMP_EQ"}]},
            {"names": ["listen"], "action": "SCMP_ACT_NOTIFY"},
            // Same as the default action, so runtimes skip it.
            {"names": ["read"], "action": "SCMP_ACT_ERRNO", "errnoRet": 1},
            {"names": ["read", "personality", "socket", "listen"], "action": "SCMP_ACT_ALLOW"},
        ],
    });

    let got = imported(&text.to_string());
    assert_eq!(allowed(&got.seccomp, Arch::X86_64), ["read"]);

    for name in ["personality", "socket", "listen"] {
        assert!(got.skipped.iter().any(|note| note.starts_with(name)), "{name}: {:?}", got.skipped);
    }
}

#[test]
fn imports_disjoint_rules() {
    let rule = |action: &str, args: &[(u8, &str, u64)]| {
        let args = args.iter().map(|(index, op, value)| json!({"index": index, "op": op, "value": value}));
        json!({"names": ["socket"], "action": action, "args": args.collect::<Json>()})
    };

    let count_imported = |rules: Vec<Json>| {
        // As in Podman and CRI-O: deny NETLINK_AUDIT sockets.
        let deny_rule = rule("SCMP_ACT_KILL", &[(0, "SCMP_CMP_EQ", 16), (2, "SCMP_CMP_EQ", 9)]);
        let rules: Vec<Json> = [deny_rule].into_iter().chain(rules).collect();
        imported(&json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": rules}).to_string()).seccomp.syscalls.len()
    };

    let allow = |args: &[(u8, &str, u64)]| rule("SCMP_ACT_ALLOW", args);
    let disjoint = [(0, "SCMP_CMP_NE", 16), (2, "SCMP_CMP_NE", 9), (0, "SCMP_CMP_EQ", 2)].map(|arg| allow(&[arg]));
    assert_eq!(count_imported(disjoint.to_vec()), 3);

    let overlapping = [(0, "SCMP_CMP_EQ", 16), (1, "SCMP_CMP_NE", 16), (2, "SCMP_CMP_GT", 8)].map(|arg| allow(&[arg]));
    for rule in overlapping.into_iter().chain([allow(&[])]) {
        assert_eq!(count_imported(vec![rule.clone()]), 0, "{rule}");
    }
}

#[test]
fn imports_spo_yaml() {
    let got = imported(
        "apiVersion: security-profiles-operator.x-k8s.io/v1\nkind: SeccompProfile\nmetadata: {name: web}\nspec:\n  \
         baseProfileName: runc\n  defaultAction: SCMP_ACT_ERRNO\n  architectures: [SCMP_ARCH_X86_64]\n  syscalls:\n  \
         - action: SCMP_ACT_ALLOW\n    names: [read, mount]\n  - action: SCMP_ACT_NOTIFY\n    names: [listen]\n  \
         - action: SCMP_ACT_ALLOW\n    names: [personality]\n    args: [{index: 0, value: -1, op: SCMP_CMP_EQ}]\n",
    );
    assert_eq!(got.seccomp.architectures, [Arch::X86_64]);
    assert_eq!(allowed(&got.seccomp, Arch::X86_64), ["read", "personality"]);
    assert_eq!(got.seccomp.syscalls[1].args[0].value, u64::MAX);

    let notes: Vec<&String> = got.skipped.iter().collect();
    assert!(notes.len() == 3 && notes.iter().any(|line| line.contains("runc")), "{notes:?}");
}

#[test]
fn imports_docker_default_profile() {
    let text = json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": 1,
        "archMap": [
            {"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86", "SCMP_ARCH_X32"]},
            {"architecture": "SCMP_ARCH_AARCH64", "subArchitectures": ["SCMP_ARCH_ARM"]},
            {"architecture": "SCMP_ARCH_S390X", "subArchitectures": ["SCMP_ARCH_S390"]},
        ],
        "syscalls": [
            {"names": ["read", "_llseek", "ptrace"], "action": "SCMP_ACT_ALLOW", "includes": {"minKernel": "4.8"}},
            {"names": ["arch_prctl"], "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["amd64", "x32"]}},
            {"names": ["s390_pci_mmio_read"], "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["s390x"]}},
            {"names": ["chroot"], "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_SYS_CHROOT"]}},
            {
                "names": ["clone"],
                "action": "SCMP_ACT_ALLOW",
                "args": [{"index": 0, "value": 2_114_060_288u64, "op": "SCMP_CMP_MASKED_EQ"}],
                "excludes": {"caps": ["CAP_SYS_ADMIN"], "arches": ["s390", "s390x"]},
            },
            {"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": 38, "excludes": {"caps": ["CAP_SYS_ADMIN"]}},
        ],
    });

    let got = imported(&text.to_string());
    assert_eq!(got.seccomp.architectures, Arch::ALL);
    assert_eq!(allowed(&got.seccomp, Arch::X86_64), ["read", "clone", "arch_prctl"]);
    assert_eq!(allowed(&got.seccomp, Arch::Aarch64), ["read", "clone"]);
    assert_eq!(got.skipped.len(), 1, "{:?}", got.skipped);
}

#[test]
fn rejects_denylist_profiles() {
    for action in ["SCMP_ACT_ALLOW", "SCMP_ACT_LOG"] {
        let text = json!({"defaultAction": action, "syscalls": []}).to_string();
        let error = import("foreign", &text, None).expect_err("import must fail").to_string();
        assert!(error.contains("record the app instead"), "{error}");
    }
    for text in ["", "[]", "{}", "a: *b", "{\"defaultAction\": 1}"] {
        assert!(import("foreign", text, None).is_err(), "{text}");
    }
}

#[test]
fn export_rejects_rules_that_high_bits_bypass() {
    for op in ["SCMP_CMP_NE", "SCMP_CMP_GT", "SCMP_CMP_GE"] {
        let profile = profile(|p| p["seccomp"]["syscalls"][1]["args"][2]["op"] = json!(op));
        let error = export_oci(&profile).expect_err(op).to_string();
        assert!(error.contains("all 64 bits of argument 2 of socket"), "{error}");
    }
}

#[test]
fn imports_multi_document_yaml() {
    let document = |name: &str| {
        let rules = format!("[{{action: SCMP_ACT_ALLOW, names: [{name}]}}]");
        format!("---\nmetadata: {{name: {name}}}\nspec: {{defaultAction: SCMP_ACT_ERRNO, syscalls: {rules}}}\n")
    };

    let one = format!("kind: Pod\nspec: {{}}\n{}---\n", document("read"));
    assert_eq!(allowed(&imported(&one).seccomp, Arch::X86_64), ["read"]);

    let two = one + &document("write");
    for name in [None, Some("other")] {
        let error = import("foreign", &two, name).unwrap_err().to_string();
        assert!(error.contains(r#"["read", "write"]: choose one with --name"#), "{error}");
    }

    let chosen = import("foreign", &two, Some("write")).unwrap();
    assert_eq!(allowed(&chosen.seccomp, Arch::X86_64), ["write"]);
}
