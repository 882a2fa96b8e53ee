//! Site modules in the controller and in `review`.

use std::fs;

use nova_testkit::wait_until;

use super::fixture::{Fixture, GATE};
use crate::cli_support::{assert_error, assert_field, assert_success, exit_code};
use crate::site::module;

const SITE: &str = "--site-rego s.rego";
const APPROVE: &str = "approve --held state/status.json --key approver.pem --key-id a1 -o approvals/s.json";

fn version(number: u32) -> String {
    module(&format!("deny contains {number} if input.path"))
}

fn published(fixture: &Fixture) -> Option<String> {
    let bundle = nova_engine::dangerous_unverified(&fs::read(fixture.bundle_path("n2")).ok()?).unwrap();
    bundle.modules().iter().find(|(name, _)| name == "nova/site/s.rego").map(|(_, text)| text.clone())
}

#[test]
fn holds_changed_and_removed_site_module() {
    let fixture = Fixture::new();
    assert_success(&fixture.once(""));
    fixture.write("s.rego", &version(1));
    assert_success(&fixture.once(&format!("{GATE} {SITE}")));

    fixture.write("s.rego", &version(2));
    fixture.write("rules/c.yaml", "[]");
    for (option, before, after) in [(SITE, version(1), Some(version(2))), ("", version(2), None)] {
        let args = format!("{GATE} {option} --json");
        assert_field(&fixture.once(&args), 3, "/held/0/object", "site/s.rego");
        assert_eq!(published(&fixture), Some(before));
        assert!(!fixture.mentions("n2", "c-out"), "the revocation must not wait");

        assert_success(&fixture.run(APPROVE));
        assert_success(&fixture.once(&args));
        assert_eq!(published(&fixture), after);
    }
}

#[test]
fn reloads_site_module() {
    let fixture = Fixture::new();
    fixture.write("s.rego", &version(1));
    let _controller = fixture.start(SITE);
    wait_until("the module is published", || published(&fixture) == Some(version(1)));

    fixture.write("s.rego", &version(2));
    wait_until("its change is published", || published(&fixture) == Some(version(2)));
}

#[test]
fn unusable_site_module_stays_in_force() {
    let fixture = Fixture::new();
    fixture.write("s.rego", &module(""));
    assert_error(&fixture.once(SITE), "must be a set");
    assert!(!fixture.bundle_path("n2").exists());

    fixture.write("s.rego", &version(1));
    assert_success(&fixture.once(SITE));
    fixture.write("s.rego", &module(""));
    assert_eq!(exit_code(&fixture.once(SITE)), Some(3));

    fs::remove_file(fixture.path("s.rego")).unwrap();
    fixture.write("rules/c.yaml", "[]");
    assert_eq!(exit_code(&fixture.once(SITE)), Some(3));
    assert_eq!(published(&fixture), Some(version(1)));
    assert!(!fixture.mentions("n2", "c-out"));
}

#[test]
fn review_and_lint_read_site_modules() {
    let fixture = Fixture::new();
    fixture.write("s.rego", &version(1));
    let review = |option| fixture.run(&format!("review --live rules --next rules --json {option} s.rego"));
    assert_success(&review("--next-site-rego"));
    assert_field(&review("--live-site-rego"), 3, "/held/0/risks/0/kind", "site_module_changed");

    fixture.write("s.rego", &module("deny := true"));
    assert_eq!(exit_code(&review("--next-site-rego")), Some(2));
    let lint = fixture.run(&format!("lint --rules rules --workloads table.yaml --json {SITE}"));
    assert_field(&lint, 3, "/problems/0/line", 2);
}
