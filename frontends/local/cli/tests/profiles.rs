//! Syscall profiles: record, approve, and run enforced.

use std::fs;
use std::process::Command;

use nova_bundle::{KeyPair, VerifyKeys};
use nova_local::home::Home;
use nova_local::pid_file;
use nova_local::profile::short_id;
use nova_local::profile::store::{self, Recording};
use nova_proto::ids::ImageDigest;
use nova_testkit::oci::{self, Layer};
use serde_json::json;

use crate::common::Host;

/// Runs both programs of the image, and prints which of them could be started.
const BOTH: &str = "sh -c '/opt/one/true && echo one; /opt/two/true && echo two; exit 0'";

#[test]
#[ignore = "needs root and nova tools"]
fn enforces_approved_recordings_in_container() {
    let Some(host) = Host::enter(&enforces_approved_recordings_in_container) else { return };
    let image = write_image(&host);
    let run = |args: &str| host.nova(&format!("run --isolation container {args}"));
    run(&format!("-d --stop-timeout 0 --name early {image} -- sh -c '/opt/one/true; exec sleep 600'"));
    run(&format!("--rm --record --name job {image} -- sh -c '/opt/one/true; sleep 0; exit 0'"));
    fs::remove_file(host.nova_home().join("node/syscalls/audit.jsonl")).unwrap();
    assert!(host.error("profile approve job").contains("--yes"));
    assert_eq!(run(&format!("--rm {image} -- {BOTH}")), "one\ntwo\n", "a recording alone changes nothing");

    let review = host.nova("profile approve job --yes");
    assert!(review.contains("/opt/one/true") && review.contains("can run arbitrary commands"), "{review}");
    assert_eq!(run(&format!("--rm --name other {image} -- {BOTH}")), "one\n");
    host.nova("restart early");
    assert_eq!(host.nova(&format!("exec early -- {BOTH}")), "one\n");
    assert!(host.error(&format!("profile rm {image}")).contains("nova rm early"));
    host.nova("rm -f early");

    run(&format!("--rm --record {image} -- /opt/two/true"));
    assert_ne!(host.json("profile ls --json")[0]["pending"], 0);
    host.nova(&format!("profile approve {image} --yes"));
    assert_eq!(run(&format!("--rm --name other {image} -- {BOTH}")), "one\ntwo\n");
    assert_eq!(host.json(&format!("profile show {image} --json"))["nova"]["programs"].as_array().unwrap().len(), 3);
    host.nova(&format!("profile rm {image}"));
    assert_eq!(host.json("profile ls --json"), json!([]));
}

#[test]
#[ignore = "needs root and nova tools"]
fn confinement_is_never_lost_silently() {
    let Some(host) = Host::enter(&confinement_is_never_lost_silently) else { return };
    let run = format!("run --isolation container --stop-timeout 0 --name job {}", write_image(&host));
    host.nova(&(run.replace("--name", "-d --record --restart always --name") + " sleep 600"));
    assert_eq!(host.workload("job")["syscalls"], "recorded");
    host.nova("exec job -- sh -c 'echo >/file; /opt/one/true; exit 0'");
    assert!(host.try_nova("profile approve job --yes").stderr.contains("job is not enforced"));
    assert!(host.nova("profile ls").contains("job is not enforced"));
    host.nova("restart job");
    assert_eq!(host.nova(&format!("exec job -- {BOTH}")), "one\n");
    let listing = &host.json("profile ls --json")[0];
    assert_eq!(listing["unenforced"], json!([]));
    assert!(host.error("exec job -- sh -c 'echo >/opt/one/true'").contains("Read-only file system"));
    host.nova("rm -f job");

    fs::remove_dir_all(host.dir().join("image")).unwrap();
    oci::busybox().write(&host.dir().join("image"));
    assert!(host.error(&format!("{run} true")).contains("has changed"));
    host.nova(&format!("profile rm {}", listing["image"]));
    host.nova(&format!("{run} true"));
}

#[test]
#[ignore = "variants: needs root and QEMU"]
fn blocks_exec_in_rootless_microvm() {
    let Some(host) = Host::enter(&blocks_exec_in_rootless_microvm).map(Host::rootless) else { return };
    let image = write_image(&host);
    host.nova(&format!("run --rm --record --name job {image} -- sh -c '/opt/one/true; exit 0'"));
    host.nova("profile approve job --yes");

    // The app cannot overwrite an approved program.
    let both = BOTH.replace("-c '", "-c 'echo >/opt/one/true; ");
    assert_eq!(host.nova(&format!("run --rm {image} -- {both}")), "one\n");

    let denials = host.nova("observe --denied");
    assert!(denials.contains("/opt/two/true"), "{denials}");
}

/// Writes an image with two more copies of BusyBox, which a profile treats as separate programs.
fn write_image(host: &Host) -> String {
    let busybox = nova_testkit::programs::installed("busybox");
    let programs = Layer::new().copy(&busybox, "opt/one/true").copy(&busybox, "opt/two/true");
    oci::busybox().layer(programs).write(&host.dir().join("image"))
}

fn digest(digit: &str) -> ImageDigest {
    ImageDigest::new(format!("sha256:{}", digit.repeat(64))).unwrap()
}

fn new_home() -> (tempfile::TempDir, Home) {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::at(dir.path()).unwrap();
    ["node/policy", "node/recordings"].iter().for_each(|dir| fs::create_dir(home.join(dir)).unwrap());
    let pair = KeyPair::es256().unwrap();
    let mut keys = VerifyKeys::default();
    keys.insert(nova_local::pod::KEY_ID, pair.algorithm, &pair.public_pem);
    nova_local::home::write_private(&home.join("node/key.pem"), pair.private_pem.as_bytes()).unwrap();
    fs::write(home.join("node/policy/keys.json"), keys.to_json()).unwrap();
    (dir, home)
}

/// Writes the recording of a workload that has run `program`, followed by `tail`.
fn record(home: &Home, workload: &str, image: &ImageDigest, program: &str, tail: &str) {
    let exec = json!({
        "tenant": "local", "workload": workload, "image": image, "kind": "syscall", "reason": "recorded",
        "arch": "x86_64", "number": 59, "program": program, "sha256": "7".repeat(64),
    });
    fs::write(home.join(format!("node/recordings/{workload}.jsonl")), format!("{exec}\n{tail}")).unwrap();
}

fn approve(home: &Home, target: &str) {
    let mut nova = Command::new(env!("CARGO_BIN_EXE_nova"));
    nova.env("NOVA_HOME", home.dir()).args(["profile", "approve", "--yes", target]);

    assert!(nova.status().unwrap().success());
    assert!(pid_file::is_stopped(home));
}

fn programs(home: &Home, image: &ImageDigest) -> Vec<String> {
    store::active(home, image).unwrap().unwrap().nova.programs.into_iter().map(|program| program.path).collect()
}

#[test]
fn merges_only_selected_recordings() {
    let (_dir, home) = new_home();
    let image = digest("a");
    record(&home, "first", &image, "/bin/one", "");
    record(&home, "second", &image, "/bin/two", "");
    record(&home, "other", &digest("b"), "/bin/three", "");
    approve(&home, "first");
    assert_eq!(programs(&home, &image), ["/bin/one"]);

    approve(&home, short_id(&image));
    assert_eq!(programs(&home, &image), ["/bin/one", "/bin/two"]);
    assert_eq!(Vec::from_iter(Recording::all(&home).unwrap().into_iter().map(|it| it.workload)), ["other"]);
}

#[test]
fn notices_gaps_in_recordings() {
    let (_dir, home) = new_home();
    for (tail, is_incomplete) in [("{\"kind\":\"sys", false), ("{\"kind\":\"dropped\"}\n", true), ("{\"ki\n", true)] {
        record(&home, "first", &digest("a"), "/bin/one", tail);
        assert_eq!(Recording::all(&home).unwrap()[0].is_incomplete, is_incomplete, "{tail}");
    }
}
