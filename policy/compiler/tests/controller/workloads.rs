//! A workload table that is a directory, and the limits of a table.

use std::fs;
use std::process::Output;

use nova_testkit::wait_until;

use super::fixture::{Fixture, GATE, table};
use crate::cli_support::{assert_field, assert_success, exit_code};

const U_OUT: &str = "- {id: u-out, tenant: u, from: {workload: x}, to: {external: u.example.com, port: 443}}\n";
const CEILING: &str = "tenants: {u: {ceilings: [{name: sandbox, allow: []}]}}\n";
const NOTHING: [&str; 0] = [];

/// Returns a fixture in which the tenant `t` runs on `n1` and `n2`, and `u` on `n3`.
fn two_tenants() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.workloads = "workloads";
    fs::create_dir(fixture.path("workloads")).unwrap();

    fixture.write("workloads/t.yaml", &table("n2"));
    fixture.write("workloads/u.yaml", &file_of_u("n3"));
    fixture.write("rules/u.yaml", U_OUT);
    fixture
}

fn file_of_u(node: &str) -> String {
    format!("{CEILING}endpoints:\n- {{workload_id: x, tenant: u, pod_uid: x, workload_ip: 10.0.1.1, node: {node}}}\n")
}

/// Returns versions of the file of `u` that would move its pod, and lose its ceiling or change another tenant.
fn broken_files() -> Vec<String> {
    let moved = file_of_u("n4");
    vec![
        String::new(),
        moved.replace("]}}", "]}"),
        moved.replace("tenants:", "tenant:"),
        moved.replace("{u:", "{uu:"),
        moved.replace("{u:", "{t: {audit: true}, u:"),
        moved.clone() + "- {workload_id: a, tenant: t, pod_uid: y, workload_ip: 10.0.1.2, node: n4}",
    ]
}

fn lint(fixture: &Fixture) -> Output {
    fixture.run(&format!("lint --rules rules --workloads {} --json", fixture.workloads))
}

#[test]
fn directory_equals_single_file() {
    let mut fixture = two_tenants();
    assert_field(&fixture.once("--json"), 0, "/written", ["n1", "n2", "n3"]);
    assert_success(&lint(&fixture));

    fixture.write("table.yaml", &(file_of_u("n3") + table("n2").trim_start_matches("endpoints:\n")));
    let compile = |table: &str| fixture.run(&format!("compile --rules rules --workloads {table} --node n3")).stdout;
    assert!(String::from_utf8_lossy(&compile("workloads")).contains("sandbox"));
    assert_eq!(compile("workloads"), compile("table.yaml"));

    for workloads in ["table.yaml", "workloads"] {
        fixture.workloads = workloads;
        assert_field(&fixture.once(&format!("{GATE} --json")), 0, "/written", NOTHING);
    }
}

#[test]
fn switch_to_directory_waits_for_every_file() {
    let mut fixture = two_tenants();
    fixture.write("table.yaml", &(file_of_u("n3") + table("n2").trim_start_matches("endpoints:\n")));
    fixture.workloads = "table.yaml";
    assert_success(&fixture.once(""));

    fixture.workloads = "workloads";
    fixture.write("workloads/u.yaml", "endpoints: [");
    let output = fixture.once("--json");
    assert_field(&output, 3, "/written", NOTHING);
    assert_field(&output, 3, "/problems/0/file", "workloads/u.yaml");

    fixture.write("workloads/u.yaml", &file_of_u("n4"));
    assert_field(&fixture.once("--json"), 0, "/written", ["n3", "n4"]);
}

#[test]
fn restored_row_changes_no_other_tenant() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));
    let _controller = fixture.start("");

    // The second row is invalid in the file's trust domain, and valid once it is restored into the next version.
    let own = "endpoints:\n- {workload_id: z, tenant: z, pod_uid: z, workload_ip: 10.0.2.1, node: n5}\n";
    let id = "spiffe_id: spiffe://dev.invalid/t/u/w/x";
    let foreign = format!("- {{workload_id: x, tenant: u, pod_uid: y, workload_ip: 10.0.2.2, node: n5, {id}}}");
    fixture.write("workloads/z.yaml", &format!("trust_domain: other.example\n{own}{foreign}"));
    wait_until("the first version is read", || fixture.log().contains("its trust_domain differs"));

    fixture.write("workloads/z.yaml", &format!("{own}- {{pod_uid: y}}"));
    wait_until("the second version is published", || fixture.mentions("n5", "z/z"));
    assert!(!fixture.mentions("n5", "u-out"));
    assert!(fixture.mentions("n3", "sandbox"));
}

#[test]
fn broken_file_keeps_its_last_form() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));

    for text in broken_files() {
        fixture.write("workloads/u.yaml", &text);
        let output = fixture.once("--json");
        assert_field(&output, 3, "/written", NOTHING);
        assert_field(&output, 3, "/problems/0/file", "workloads/u.yaml");
        assert_field(&lint(&fixture), 3, "/problems/0/file", "workloads/u.yaml");
    }

    fixture.write("workloads/t.yaml", &table("n1"));
    assert_field(&fixture.once("--json"), 3, "/written", ["n1", "n2"]);
    assert!(fixture.mentions("n3", "sandbox") && fixture.mentions("n3", "u-out"));
}

#[test]
fn broken_file_without_last_form_gets_nothing() {
    let fixture = two_tenants();
    for text in broken_files() {
        fixture.write("workloads/u.yaml", &text);
        assert_field(&fixture.once("--json --node n4"), 3, "/problems/0/file", "workloads/u.yaml");
        assert!(fixture.mentions("n1", "a-to-b"));
        assert!(fixture.mentions("n4", r#""workloads":{}"#), "{text}");

        let output = fixture.run("compile --rules rules --workloads workloads --node n4");
        assert_eq!(exit_code(&output), Some(3), "{text}");
    }
}

#[test]
fn rejects_files_of_no_tenant_or_the_same() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));

    for name in ["workloads/u.yml", "workloads/U_2.yaml"] {
        fixture.write(name, &file_of_u("n4"));
        assert_field(&fixture.once("--json"), 3, "/written", NOTHING);
        assert_field(&lint(&fixture), 3, "/problems/0/file", name);
        fs::remove_file(fixture.path(name)).unwrap();
    }
}

#[test]
fn missing_or_empty_directory_removes_nothing() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));

    fs::remove_dir_all(fixture.path("workloads")).unwrap();
    assert_field(&fixture.once("--json"), 3, "/written", NOTHING);

    fs::create_dir(fixture.path("workloads")).unwrap();
    assert_field(&fixture.once("--json"), 3, "/written", NOTHING);

    fixture.write("workloads/README.yaml", "");
    fixture.write("rules/ab.yaml", "[]");
    assert_field(&fixture.once("--json"), 3, "/written", ["n1"]);
    assert!(fixture.mentions("n3", "u-out"));
}

#[test]
fn running_controller_follows_directory() {
    let fixture = two_tenants();
    let _controller = fixture.start("");
    wait_until("the first bundle is published", || fixture.mentions("n3", "u-out"));

    fixture.write("workloads/t.yaml", "endpoints: [");
    fixture.write("workloads/u.yaml", &file_of_u("n4"));
    wait_until("the pod has moved", || fixture.mentions("n4", "u-out") && !fixture.mentions("n3", "u-out"));

    fs::remove_file(fixture.path("workloads/u.yaml")).unwrap();
    wait_until("the tenant is removed", || !fixture.mentions("n4", "u-out"));
    assert!(fixture.mentions("n1", "a-to-b") && !fixture.path("state/workloads/u.yaml").exists());
}

#[test]
fn trust_domain_changes_only_for_all_files() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));

    fixture.write("workloads/u.yaml", &format!("trust_domain: new.example\n{}", file_of_u("n3")));
    assert_field(&fixture.once("--json"), 3, "/written", NOTHING);
    assert_eq!(exit_code(&lint(&fixture)), Some(3));

    fixture.write("workloads/t.yaml", &format!("trust_domain: new.example\n{}", table("n2")));
    assert_field(&fixture.once("--json"), 0, "/written", ["n1", "n2", "n3"]);
    assert!(fixture.mentions("n3", "spiffe://new.example/t/u/w/x"));
}

#[test]
fn lint_compares_addresses_across_files() {
    let fixture = two_tenants();
    fixture.write("workloads/u.yaml", &file_of_u("n3").replace("10.0.1.1", "10.0.0.1"));
    assert_field(&lint(&fixture), 3, "/problems/0/message", "address 10.0.0.1 is already used in workloads/t.yaml");
}

#[test]
fn single_file_has_more_than_20000_rows() {
    let fixture = Fixture::new();
    let mut text = table("n2");
    for number in 0..20_000 {
        let address = format!("10.1.{}.{}", number / 250, number % 250 + 1);
        text += &format!("- {{workload_id: f, tenant: t, pod_uid: f{number}, workload_ip: {address}, node: n3}}\n");
    }

    fixture.write("table.yaml", &text);
    assert_field(&fixture.once("--json"), 0, "/written", ["n1", "n2", "n3"]);
}

#[test]
fn reports_file_over_limit() {
    let fixture = two_tenants();
    assert_success(&fixture.once(""));

    let too_long = format!("endpoints: [{}]", "a,".repeat(100_001));
    let too_large = format!("{}#{}", file_of_u("n4"), " ".repeat(32 << 20));
    for (text, limit) in [(too_long, "more than 100000 items"), (too_large, "larger than")] {
        fixture.write("workloads/u.yaml", &text);
        for output in [lint(&fixture), fixture.once("--json")] {
            assert_field(&output, 3, "/problems/0/file", "workloads/u.yaml");
            assert!(String::from_utf8_lossy(&output.stdout).contains(limit), "{output:?}");
        }
    }

    assert!(fixture.mentions("n3", "u-out"));
}
