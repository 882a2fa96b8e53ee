//! Tests of `nova-policy profile`, from an audit log to a signed seccomp profile.

use std::path::Path;
use std::process::Output;

use serde_json::json;

use crate::cli_support::{assert_field, assert_rejected, assert_success, exit_code, json, run_line};

const SIGN_ARGS: &str = "--key release.pem --key-id release --owners owners.json --security security.json";

/// Creates a directory with release, owner and security keys and the syscall log of a recorded app.
fn profile_fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (id, public) in [("release", "keys.json"), ("olga", "owners.json"), ("sven", "security.json")] {
        assert_success(&run_line(dir.path(), &format!("keygen -o {id}.pem --public {public} --key-id {id}")));
    }

    let record = |number: u32, reason: &str| {
        json!({
            "kind": "syscall", "workload": "web", "tenant": "t", "image": format!("sha256:{}", "ab".repeat(32)),
            "arch": "x86_64", "number": number, "reason": reason, "program": "/app/web", "sha256": "01".repeat(32),
        })
    };

    // execve, listen, chroot, mount
    let log = [record(59, "recorded"), record(50, "recorded"), record(161, "recorded"), record(165, "never_allowed")];
    std::fs::write(dir.path().join("log"), log.map(|record| record.to_string()).join("\n")).unwrap();
    dir
}

fn sign(dir: &Path, extra_args: &str) -> Output {
    run_line(dir, &format!("profile sign web.json {SIGN_ARGS} -o signed.json {extra_args}"))
}

#[test]
fn signing_requires_both_approvals() {
    let dir = profile_fixture();
    let dir = dir.path();
    let proposed = run_line(dir, "profile propose --log log --workload web -o web.json");
    assert_success(&proposed);
    assert!(String::from_utf8_lossy(&proposed.stderr).contains("skipped: mount"), "{proposed:?}");

    let diff = run_line(dir, "profile diff web.json");
    let text = String::from_utf8_lossy(&diff.stdout).into_owned();
    assert!(exit_code(&diff) == Some(3) && text.contains("security must approve") && text.contains("chroot"), "{text}");
    let diff = json(&run_line(dir, "profile diff web.json --json"));
    assert!(diff["verdict"] == "held" && diff["changes"][0]["description"].is_string(), "{diff}");

    assert_rejected(&sign(dir, ""), "not_approved");
    for (id, role) in [("olga", "owner"), ("sven", "security")] {
        let approve = format!("profile approve web.json --role {role} --key {id}.pem --key-id {id} -o by-{role}.json");
        assert_eq!(exit_code(&run_line(dir, &approve)), Some(0), "{role}");
    }
    assert_rejected(&sign(dir, "--approval by-owner.json"), "not_approved");
    assert_success(&sign(dir, "--approval by-owner.json --approval by-security.json"));

    let verified = run_line(dir, "profile verify signed.json --keys keys.json");
    assert_field(&verified, 0, "/workload", "web");
    let rejected = run_line(dir, "profile verify signed.json --keys owners.json");
    assert_rejected(&rejected, "unknown_key");
    let proposed = run_line(dir, "profile propose --log log --workload web --serial 2 -o next.json");
    assert_success(&proposed);
    let sha256 = json(&verified)["sha256"].as_str().unwrap().to_owned();
    let resign = "profile sign next.json --from signed.json --keys keys.json --key release.pem --key-id release -o next-signed.json";
    assert_eq!(exit_code(&run_line(dir, resign)), Some(0), "a profile without additions needs no approval");
    assert_rejected(&run_line(dir, &format!("{resign} --revoked {sha256}")), "mismatch");
    assert_success(&run_line(dir, "profile diff web.json --from signed.json"));
}

#[test]
fn round_trips_container_runtime_formats() {
    let dir = profile_fixture();
    let dir = dir.path();
    assert_eq!(exit_code(&run_line(dir, "profile propose --log log --workload web -o web.json")), Some(0));

    for format in ["oci", "docker", "spo"] {
        let exported = run_line(dir, &format!("profile export web.json --format {format} -o out.json"));
        let warned = String::from_utf8_lossy(&exported.stderr).contains("no-new-privileges");
        assert!(exit_code(&exported) == Some(0) && warned, "{exported:?}");

        let image = format!("sha256:{}", "ab".repeat(32));
        let import = format!("profile import out.json --tenant t --workload web --image {image} -o in.json");
        assert_success(&run_line(dir, &import));

        let read = |name: &str| std::fs::read(dir.join(name)).expect(name);
        let seccomp_section =
            |name: &str| serde_json::from_slice::<serde_json::Value>(&read(name)).expect(name)["seccomp"].clone();
        assert_eq!(seccomp_section("in.json"), seccomp_section("web.json"), "{format}");
    }

    let export = "profile export web.json --format kubernetes";
    let image = format!("sha256:{}", "cd".repeat(32));
    assert_success(&run_line(dir, &format!("{export} --image web:1@{image} --service-account api -o k.json")));

    let [resource, profile] = ["k.json", "web.json"]
        .map(|name| serde_json::from_slice::<serde_json::Value>(&std::fs::read(dir.join(name)).unwrap()).unwrap());
    let seccomp = &profile["seccomp"];
    let nova = &profile["nova"];
    let spec = serde_json::json!({"serviceAccount": "api", "image": image, "seccomp": seccomp, "nova": nova});
    assert_eq!((&resource["spec"], resource["metadata"]["name"].as_str()), (&spec, Some("api-cdcdcdcdcdcd")));
    assert!(!run_line(dir, &format!("{export} --image web:1")).status.success(), "a tag identifies no image");
}

#[test]
fn propose_reports_wrong_tenant_on_stderr() {
    let rejected = run_line(profile_fixture().path(), "profile propose --log log --tenant other --workload web");
    assert_rejected(&rejected, "mismatch");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--tenant"), "{rejected:?}");
}
