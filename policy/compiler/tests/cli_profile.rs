//! `nova-policy profile` from a log to a file that nodes take.

use std::path::Path;
use std::process::Output;

use serde_json::json;

use crate::cli_support::{code, json, run, words};

const WITH: &str = "--key release.pem --key-id release --owners owners.json --security security.json";

/// Keys of a release, an owner and somebody who answers for security, and the log of a recorded app.
fn folder() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a folder");
    for (id, public) in [("release", "keys.json"), ("olga", "owners.json"), ("sven", "security.json")] {
        let made = words(dir.path(), &format!("keygen -o {id}.pem --public {public} --key-id {id}"));
        assert_eq!(code(&made), Some(0), "{made:?}");
    }
    let line = |number: u32, reason: &str| {
        json!({
            "kind": "syscall", "workload": "web", "tenant": "t", "image": format!("sha256:{}", "ab".repeat(32)),
            "arch": "x86_64", "number": number, "reason": reason, "program": "/app/web", "sha256": "01".repeat(32),
        })
    };
    // execve, listen, chroot, mount
    let log = [line(59, "recorded"), line(50, "recorded"), line(161, "recorded"), line(165, "never_allowed")];
    std::fs::write(dir.path().join("log"), log.map(|line| line.to_string()).join("\n")).expect("written");
    dir
}

fn sign(dir: &Path, more: &str) -> Output {
    words(dir, &format!("profile sign web.json {WITH} -o signed.json {more}"))
}

fn reason(output: &Output) -> String {
    json(output)["reason"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn a_recorded_app_gets_a_signed_profile_after_both_approvals() {
    let dir = folder();
    let dir = dir.path();
    let proposed = words(dir, "profile propose --log log --workload web -o web.json");
    assert_eq!(code(&proposed), Some(0), "{proposed:?}");
    assert!(String::from_utf8_lossy(&proposed.stderr).contains("left out: mount"), "{proposed:?}");

    let shown = words(dir, "profile diff web.json");
    let text = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(code(&shown) == Some(3) && text.contains("security must approve") && text.contains("chroot"), "{text}");
    assert_eq!(json(&words(dir, "profile diff web.json --json"))["verdict"], "held");

    let unapproved = sign(dir, "");
    assert_eq!((code(&unapproved), reason(&unapproved).as_str()), (Some(2), "not_approved"), "{unapproved:?}");
    for (id, role) in [("olga", "owner"), ("sven", "security")] {
        let approve = format!("profile approve web.json --role {role} --key {id}.pem --key-id {id} -o by-{role}.json");
        assert_eq!(code(&words(dir, &approve)), Some(0), "{role}");
    }
    assert_eq!(reason(&sign(dir, "--approval by-owner.json")), "not_approved");
    let signed = sign(dir, "--approval by-owner.json --approval by-security.json");
    assert_eq!(code(&signed), Some(0), "{signed:?}");

    let verified = words(dir, "profile verify signed.json --keys keys.json");
    assert_eq!((code(&verified), &json(&verified)["workload"]), (Some(0), &json!("web")), "{verified:?}");
    let refused = words(dir, "profile verify signed.json --keys owners.json");
    assert_eq!((code(&refused), reason(&refused).as_str()), (Some(2), "unknown_key"), "{refused:?}");
    let proposed = words(dir, "profile propose --log log --workload web --serial 2 -o next.json");
    assert_eq!(code(&proposed), Some(0), "{proposed:?}");
    let sha256 = json(&verified)["sha256"].as_str().expect("a hash").to_owned();
    let again = "profile sign next.json --from signed.json --keys keys.json --key release.pem --key-id release -o next-signed.json";
    assert_eq!(code(&words(dir, again)), Some(0), "nothing new");
    let revoked = words(dir, &format!("{again} --revoked {sha256}"));
    assert_eq!((code(&revoked), reason(&revoked).as_str()), (Some(2), "mismatch"), "{revoked:?}");
    let same = words(dir, "profile diff web.json --from signed.json");
    assert_eq!(code(&same), Some(0), "{same:?}");
}

#[test]
fn profiles_go_out_to_container_runtimes_and_come_back() {
    let dir = folder();
    let dir = dir.path();
    assert_eq!(code(&words(dir, "profile propose --log log --workload web -o web.json")), Some(0));
    for format in ["oci", "docker", "spo"] {
        let exported = words(dir, &format!("profile export web.json --format {format} -o out.json"));
        let told = String::from_utf8_lossy(&exported.stderr).contains("no-new-privileges");
        assert!(code(&exported) == Some(0) && told, "{exported:?}");
        let image = format!("sha256:{}", "ab".repeat(32));
        let import =
            ["profile", "import", "out.json", "--tenant", "t", "--workload", "web", "--image", &image, "-o", "in.json"];
        assert_eq!(code(&run(dir, &import)), Some(0), "{format}");
        let read = |name: &str| std::fs::read(dir.join(name)).expect(name);
        let part =
            |name: &str| serde_json::from_slice::<serde_json::Value>(&read(name)).expect(name)["seccomp"].clone();
        assert_eq!(part("in.json"), part("web.json"), "{format}");
    }
}

#[test]
fn propose_reports_wrong_tenant_on_stderr() {
    let refused = words(folder().path(), "profile propose --log log --tenant other --workload web");
    assert_eq!((code(&refused), reason(&refused).as_str()), (Some(2), "mismatch"), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--tenant"), "{refused:?}");
}
