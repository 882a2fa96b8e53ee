//! The `controller` command.

mod fixture;
mod nginx;
mod site;
mod workloads;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_testkit::{free_port, wait_for, wait_until, workspace_root};

use self::fixture::{A_TO_B, C_OUT, Fixture, GATE, signal, table};
use crate::cli_support::{assert_error, assert_field, assert_success, exit_code};

#[test]
fn rewrites_only_changed_bundles() {
    let fixture = Fixture::new();
    let modified = |node| fs::metadata(fixture.bundle_path(node)).unwrap().mtime();
    assert_field(&fixture.once("--json"), 0, "/written", ["n1", "n2"]);
    assert_field(&fixture.once("--json"), 0, "/written", Vec::<String>::new());

    for port in ["444", "445", "446"] {
        let before = modified("n2");
        fixture.write("rules/c.yaml", &C_OUT.replace("443", port));
        assert_field(&fixture.once("--json"), 0, "/written", ["n2"]);
        assert!(modified("n2") > before, "a web server would send the same ETag");
    }
}

#[test]
fn holds_widening_until_approved() {
    let fixture = Fixture::new();
    assert_success(&fixture.once(""));
    let _controller = fixture.start(GATE);
    fixture.write("rules/c.yaml", &C_OUT.replace("c.example", "wide.example"));
    fixture.write("rules/ab.yaml", "- {id: broken, tenant: t}");
    fixture.write("approvals/junk.json", "[");
    fixture.write("table.yaml", &table("n3"));
    wait_until("the pod move and the revocation are published", || {
        fixture.mentions("n3", "c.example.com") && !fixture.mentions("n2", "c-out") && !fixture.mentions("n1", "a-to-b")
    });

    let command = wait_for("the log has the command", || {
        Some(fixture.log().split_once("approve it with: nova-policy ")?.1.split_once('\n')?.0.to_owned())
    });
    assert!(!fixture.mentions("n3", "wide.example.com"));
    assert_success(&fixture.run(&command.replace("KEY", "approver.pem").replace("ID", "a1")));
    wait_until("the approved rule is published", || fixture.mentions("n3", "wide.example.com"));
}

#[test]
fn keeps_ceiling_until_approved() {
    let fixture = Fixture::new();
    let limited = table("n2") + "tenants: {t: {ceilings: [{name: sandbox, allow: []}]}}";
    fixture.write("table.yaml", &limited);
    assert_success(&fixture.once(""));

    for typo in ["tenant:", "tenants: {}\ntenants:", "- tenants:"] {
        fixture.write("table.yaml", &limited.replace("tenants:", typo));
        assert!(!fixture.once("").status.success(), "{typo}");
        assert!(fixture.mentions("n2", "sandbox"), "{typo}");
    }

    fixture.write("table.yaml", &table("n3"));
    assert_field(&fixture.once(&format!("{GATE} --json")), 3, "/held/0/object", "tenant/t");
    assert!(fixture.mentions("n3", "sandbox"));

    assert_success(&fixture.run("approve --held state/status.json --key approver.pem --key-id a1 -o approvals/t.json"));
    assert_success(&fixture.once(GATE));
    assert!(!fixture.mentions("n3", "sandbox"));
}

#[test]
fn commenting_out_last_rule_revokes_it() {
    let fixture = Fixture::new();
    for header in ["", "rules:\n"] {
        fixture.write("rules/c.yaml", &format!("{header}{C_OUT}"));
        assert_success(&fixture.once(""));
        assert!(fixture.mentions("n2", "c-out"));

        fixture.write("rules/c.yaml", &format!("{header}# {C_OUT}"));
        assert_success(&fixture.once(""));
        assert!(!fixture.mentions("n2", "c-out"));
    }
}

#[test]
fn lint_warns_of_ineffective_limit() {
    let fixture = Fixture::new();
    fixture.write("rules/get.yaml", &C_OUT.replace("c-out", "get, http: {methods: [GET]}"));

    let output = fixture.run("lint --rules rules --workloads table.yaml --json");
    assert_field(&output, 0, "/warnings/0/subject", "rule get");
    assert!(String::from_utf8_lossy(&output.stderr).contains("rule c-out allows calls that this rule excludes"));
}

#[test]
fn lost_state_approves_nothing() {
    let fixture = Fixture::new();
    assert_error(&fixture.once(GATE), "without --approvers");
    assert_success(&fixture.once(""));

    fixture.write("rules/c.yaml", &C_OUT.replace("c.example", "wide.example"));
    assert_field(&fixture.once(&format!("{GATE} --json")), 3, "/objects/rule~1t~1c-out/state", "held");

    fixture.write("state/state.json", "{");
    assert_error(&fixture.once(GATE), "restore the file");

    fs::remove_dir_all(fixture.path("state")).unwrap();
    assert_error(&fixture.once(GATE), "restore the file");
    assert!(fixture.mentions("n2", "c.example.com"));
}

#[test]
fn unusable_inputs_revoke_nothing() {
    let fixture = Fixture::new();
    assert_success(&fixture.once(""));

    let assert_unchanged = || assert_field(&fixture.once("--json"), 3, "/written", Vec::<String>::new());
    for text in ["", "endpoints:", "endpoints:\n- {workload_id: a, ten"] {
        fixture.write("table.yaml", text);
        assert_unchanged();
    }

    fs::remove_file(fixture.path("table.yaml")).unwrap();
    fs::rename(fixture.path("rules"), fixture.path("away")).unwrap();
    assert_unchanged();

    fs::create_dir(fixture.path("rules")).unwrap();
    assert_unchanged();

    fs::write(fixture.path("rules/c.yaml"), b"\xff").unwrap();
    fixture.write("rules/ab.yaml", "[]");
    assert_field(&fixture.once("--json"), 3, "/written", ["n1"]);
    assert!(!fixture.mentions("n1", "a-to-b") && fixture.mentions("n2", "c-out"));
}

#[test]
fn deleted_file_revokes_after_delay() {
    let fixture = Fixture::new();
    assert_success(&fixture.once(""));
    fs::remove_file(fixture.path("rules/c.yaml")).unwrap();
    let started = std::time::Instant::now();
    let _controller = fixture.start("");
    wait_until("the rule is revoked", || !fixture.mentions("n2", "c-out"));
    assert!(started.elapsed() >= Duration::from_secs(5), "the file might have come back");
}

#[test]
fn failed_bundle_blocks_no_other() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.path("out")).unwrap();
    fixture.write("out/n1", "not a directory");
    let output = fixture.once("--json");
    assert_field(&output, 1, "/written", ["n2"]);
    assert_error(&output, "failed to publish bundle n1");
}

#[test]
fn serials_increase_across_kills() {
    let fixture = Fixture::new();
    assert_success(&fixture.once(""));

    let mut last = fixture.verified("n2");
    for round in 0..12 {
        fixture.write("rules/c.yaml", &C_OUT.replace("443", &(1000 + round).to_string()));
        let state = fs::read(fixture.path("state/state.json")).unwrap();
        let controller = fixture.start("--once");

        // The kill comes during start-up, or between the writes of the state, the bundle and the status.
        if round % 3 > 0 {
            let deadline = std::time::Instant::now() + nova_testkit::TIMEOUT;
            while fs::read(fixture.path("state/state.json")).unwrap() == state {
                assert!(std::time::Instant::now() < deadline, "{}", fixture.log());
                std::thread::sleep(Duration::from_micros(200));
            }
        }

        std::thread::sleep(Duration::from_millis(round / 3 * 2));
        drop(controller);
        let current = fixture.verified("n2");
        assert!(current == last || current.0 > last.0, "{current:?} after {last:?}");
        last = current;
    }

    assert_success(&fixture.once(""));
    assert!(fixture.mentions("n2", "1011") && fixture.verified("n2").0 >= last.0);
}

#[test]
fn renews_repairs_and_reports() {
    let fixture = Fixture::new();
    let address = format!("127.0.0.1:{}", free_port());
    fixture.write("rules/ab.yaml", &format!("{A_TO_B}- {{id: broken, tenant: t}}"));
    let mut controller = fixture.start(&format!("--metrics {address} --expires 4s"));
    let metrics = wait_for("the first reconciliation", || {
        let mut stream = TcpStream::connect(&address).ok()?;
        let mut text = String::new();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").and_then(|()| stream.read_to_string(&mut text)).ok()?;
        text.contains("\nnova_controller_invalid_objects 1\n").then_some(text)
    });
    let reference = fs::read_to_string(workspace_root().join("docs/reference/metrics.md")).unwrap();
    let exported: Vec<_> = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    assert_eq!(
        exported.len(),
        reference.split_once("## nova-policy controller").unwrap().1.matches("\n| `nova_").count()
    );
    exported.iter().for_each(|(name, kind)| assert!(reference.contains(&format!("| `{name}` | {kind} |")), "{name}"));

    assert_error(&fixture.once(""), "stop the other controller");
    let first = fixture.verified("n1");
    wait_until("the bundle is renewed", || fixture.verified("n1").0 > first.0);
    fixture.write("out/n2/bundle.tar.gz", "damaged");
    wait_until("the bundle is repaired", || fixture.mentions("n2", "c-out"));
    signal(&controller, Signal::SIGTERM);
    assert!(controller.0.wait().unwrap().success(), "{}", fixture.log());
}

#[test]
fn lint_is_strict_and_build_is_lenient() {
    let fixture = Fixture::new();
    let lint = || exit_code(&fixture.run("lint --rules rules --workloads table.yaml"));
    let build =
        || fixture.run("bundle build --rules rules --workloads table.yaml --node n2 --key key.pem --key-id k1 -o b");
    fixture.write("rules/.hidden.yaml", "{");
    assert_eq!(lint(), Some(0));

    fixture.write("rules/ab.yaml", &A_TO_B.replace("workload: b", "workload: gone"));
    assert_eq!(lint(), Some(3));

    let output = build();
    assert_success(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("warning: rules/ab.yaml:1:"), "{output:?}");

    fixture.write("rules/ab.yaml", C_OUT);
    assert_eq!((lint(), exit_code(&build())), (Some(3), Some(3)));
}
