//! Configuration validation by `nova-supervisor check` and `nova-supervisor run`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output};

use nova_identity::DevCa;
use nova_supervisor::net::routes::ensure_isolated_namespace;
use nova_testkit::node::svids;
use nova_testkit::supervisor_binary;

const CONFIG: &str = r#"
[node]
id = "node-1"
mode = "dev"
[endpoints]
file = "endpoints.yaml"
[policy]
bundle = "bundle.tar.gz"
keys = "keys.json"
store = "store"
[identity]
source = "dev"
[guests]
root = "guests"
[audit]
file = "audit.jsonl"
[admin]
socket = "admin.sock"
[routes]
mode = "none"
"#;

fn run(args: &[&str], dir: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(supervisor_binary());
    let Output { status, stderr, stdout } = command.args(args).current_dir(dir).output().unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    (status.code(), text)
}

fn check(dir: &Path) -> (Option<i32>, String) {
    run(&["check", "--config", "supervisor.toml"], dir)
}

/// Returns the result of a successful check.
fn valid() -> (Option<i32>, String) {
    (Some(0), "configuration is valid\n".to_owned())
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut file_names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    file_names.sort();
    file_names
}

#[test]
fn check_reports_errors_in_both_files() {
    let dir = tempfile::tempdir().unwrap();
    let broken = CONFIG.replace("id = \"node-1\"", "id = \"Node 1\"").replace("keys = ", "kees = ");
    fs::write(dir.path().join("supervisor.toml"), broken).unwrap();
    let placements = "endpoints:\n  - workload_id: Service_A\n    tenant: t\n    workload_ip: 10.0.0.300\n";
    fs::write(dir.path().join("endpoints.yaml"), placements).unwrap();
    let before = file_names(dir.path());
    let args = ["check", "--config", "supervisor.toml", "--placements", "endpoints.yaml"];
    let (code, text) = run(&args, dir.path());
    assert_eq!(code, Some(2), "{text}");

    for expected in [
        "supervisor.toml:3:6: node.id: \"Node 1\" is not a valid name",
        "supervisor.toml:7:2: policy.keys: is missing",
        "supervisor.toml:9:1: policy.kees: unknown key (remedy: did you mean keys?)",
        "endpoints.yaml:2:",
        "endpoints.yaml:4:",
    ] {
        assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
    }

    assert_eq!(file_names(dir.path()), before);
}

#[test]
fn check_validates_endpoints_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("supervisor.toml"), CONFIG).unwrap();
    let (code, text) = check(dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("endpoints.yaml does not exist"), "{text}");

    let (run_code, run_output) = run(&["run", "--config", "supervisor.toml"], dir.path());
    assert_eq!(run_code, code, "{run_output}");
    assert!(run_output.ends_with(&text), "`run` should report the same error as `check`: {run_output}");

    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").unwrap();
    assert_eq!(check(dir.path()), valid());
}

#[test]
fn check_rejects_unknown_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let endpoints = "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.3\n    \
        backend: {vsock_cid: 3}\n    boot_token: 00000000000000000000000000000001\n    ports: \
        [{name: edge, port: 443, mode: tls, protocol: http, certificate: edge}]\n";
    fs::write(dir.path().join("endpoints.yaml"), endpoints).unwrap();
    fs::write(dir.path().join("supervisor.toml"), CONFIG).unwrap();
    let (code, text) = check(dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("endpoints.yaml:2: endpoint a: port edge names certificate \"edge\""), "{text}");

    let with_certificate = format!("{CONFIG}[[certificates]]\nname = \"edge\"\nchain = \"a.crt\"\nkey = \"a.key\"\n");
    fs::write(dir.path().join("supervisor.toml"), with_certificate).unwrap();
    let (code, text) = check(dir.path());
    assert_eq!(code, Some(2), "missing certificate files should fail the check: {text}");
    assert!(text.starts_with("[[certificates]]: cannot read") && text.lines().count() == 1, "{text}");
}

#[test]
fn check_rejects_inapplicable_tls_options() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("supervisor.toml"), CONFIG).unwrap();

    for (port, expected) in [
        ("mode: tcp, protocol: http, tls12: true", "tls12 has no effect on this port"),
        ("mode: mtls, protocol: http, certificate: edge", "certificate has no effect on this port"),
        ("mode: mtls, protocol: http, strip_token: true", "strip_token has no effect on this port"),
        ("mode: tls, protocol: tcp, strip_token: true", "strip_token has no effect on this port"),
        ("mode: tls, protocol: http, certificate: ../edge", "certificate"),
        ("mode: tls, protocol: http, tls12: 1", "tls12 is neither true nor false"),
    ] {
        let endpoints = format!(
            "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.3\n    ports: \
             [{{name: edge, port: 443, {port}}}]\n"
        );
        fs::write(dir.path().join("endpoints.yaml"), endpoints).unwrap();
        let (code, text) = check(dir.path());
        assert!(code == Some(2) && text.contains(expected), "{port}: {text}");
    }
}

#[test]
fn run_reports_all_errors_and_exits() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("supervisor.toml"), "[node]\nslot = 9\n").unwrap();
    let (code, text) = run(&["run", "--config", "supervisor.toml"], dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("8 errors; nothing was started or changed"), "{text}");
    assert_eq!(file_names(dir.path()), ["supervisor.toml"]);
    assert_eq!(run(&["run", "--config", "absent.toml"], dir.path()).0, Some(2));
    assert_eq!(run(&["run"], dir.path()).0, Some(2));
}

#[test]
fn check_and_run_report_same_error() {
    let config_with = |from: &str, to: &str| CONFIG.replace(from, to);
    let dev_source = "source = \"dev\"";
    let with_identity = |line: &str| config_with(dev_source, &format!("{dev_source}\n{line}"));
    let with_audit_file = |path: &str| config_with("audit.jsonl", path);
    let with_socket = |path: &str| config_with("admin.sock", path);

    let config_plus = |sections: &str| format!("{CONFIG}{sections}");
    let files_source = "source = \"files\"\ndir = \"none\"\ntrust_domain = \"example.org\"";
    for (config, expected) in [
        (config_with("\"store\"", "\"file\""), "[policy] store: "),
        (config_with("\"store\"", "\"file/store\""), "[policy] store: "),
        (config_with(dev_source, files_source), "[identity]: "),
        (with_identity("bundle_out = \"none/ca.pem\""), "[identity] bundle_out: none cannot be"),
        (with_identity("crls = [\"none.crl\"]"), "[identity]: cannot read none.crl"),
        (with_audit_file("none/audit.jsonl"), "[audit] file: none cannot be used"),
        (with_audit_file("shut/audit.jsonl"), "[audit] file: shut cannot be used (Permission denied"),
        (with_audit_file("shut-file"), "[audit] file: shut-file cannot be written (Permission denied"),
        (config_with("\"store\"", "\"shut/store\""), "[policy] store: cannot write to shut;"),
        (with_socket("shut/admin.sock"), "[admin] socket: cannot use shut, the directory of admin.socket"),
        (with_audit_file("subdir"), "[audit] file: subdir is a directory"),
        (with_audit_file("pipe"), "[audit] file: pipe is a pipe"),
        (with_audit_file("./subdir/../bundle.tar.gz"), "are both"),
        (with_audit_file("endpoints.yaml"), "[audit] file and [endpoints] file are both"),
        (with_socket("none/admin.sock"), "[admin] socket: cannot use none, the directory of admin.socket"),
        (with_socket("open/admin.sock"), "can be changed by others"),
        (with_socket("file"), "is not a socket"),
        (config_with("\"endpoints.yaml\"", "\"large.yaml\""), "[endpoints]: large.yaml is larger than"),
        (config_with("\"endpoints.yaml\"", "\"pipe\""), "[endpoints]: pipe is not a regular file"),
        (config_plus("[credentials]\ndir = \"none\"\n"), "[credentials]: failed to read directory none"),
        (
            config_plus("[interception]\nchain = \"none.pem\"\nkey = \"none.key\"\n"),
            "[interception]: cannot read none.pem",
        ),
        (
            config_plus("[[certificates]]\nname = \"c\"\nchain = \"none.pem\"\nkey = \"none.key\"\n"),
            "[[certificates]]: cannot read",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        fs::write(path_of("supervisor.toml"), config).unwrap();
        fs::write(path_of("endpoints.yaml"), "endpoints: []\n").unwrap();

        for name in ["file", "shut-file", "bundle.tar.gz"] {
            fs::write(path_of(name), "").unwrap();
        }

        fs::File::create(path_of("large.yaml")).and_then(|file| file.set_len(17 << 20)).unwrap();
        for dir in ["subdir", "open", "shut"] {
            fs::create_dir(path_of(dir)).unwrap();
        }

        for (name, mode) in [("open", 0o777), ("shut", 0o555), ("shut-file", 0o444)] {
            fs::set_permissions(path_of(name), Permissions::from_mode(mode)).unwrap();
        }

        nix::unistd::mkfifo(&path_of("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let before = file_names(dir.path());
        let (code, text) = check(dir.path());
        assert!(code == Some(2) && text.contains(expected), "{expected}: {code:?} {text}");
        assert_eq!(text.lines().count(), 1, "expected exactly one error: {text}");
        assert!(text.matches("os error").count() <= 1, "{text}");

        let (run_code, run_output) = run(&["run", "--config", "supervisor.toml"], dir.path());
        assert!(run_code == Some(2) && run_output.ends_with(&text), "{expected}: {run_code:?} {run_output}");
        assert_eq!(file_names(dir.path()), before, "{expected}: the directory was modified");
    }
}

#[test]
#[ignore = "needs root"]
fn check_tests_access_as_configured_user() {
    assert!(nix::unistd::geteuid().is_root(), "this test requires root");
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let config = CONFIG.replace("mode = \"dev\"", "mode = \"dev\"\nuid = 990\ngid = 990");
    fs::write(dir.path().join("supervisor.toml"), config).unwrap();
    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").unwrap();
    let (code, text) = check(dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert_eq!(text.matches("Permission denied").count(), 3, "expected errors for the store, log and socket: {text}");

    chown(dir.path(), Some(990), Some(990)).unwrap();
    assert_eq!(check(dir.path()), valid());
}

#[test]
fn check_reports_every_unservable_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    let ca = DevCa::generate().unwrap();
    svids::write_all(dir.path(), &ca);
    svids::write_pair(dir.path(), "good", &svids::issue_for(&ca, "good"));

    let endpoint_yaml = |name: &str, ip: u8, extra_fields: &str| {
        format!(
            "  - {{workload_id: {name}, tenant: t, pod_uid: {name}, workload_ip: 10.0.0.{ip}, backend: {{vsock_cid: {ip}}}{extra_fields}}}\n"
        )
    };

    let token = ", boot_token: 00000000000000000000000000000001";
    let files_source = "source = \"files\"\ndir = \"svids\"\ntrust_domain = \"prod.test\"";
    fs::write(path_of("supervisor.toml"), CONFIG.replace("source = \"dev\"", files_source)).unwrap();

    let check_endpoints = |yaml: &str| {
        fs::write(path_of("endpoints.yaml"), yaml).unwrap();
        check(dir.path())
    };

    let good = format!("endpoints:\n{}", endpoint_yaml("good", 3, token));
    assert_eq!(check_endpoints(&good), valid());

    let (code, text) =
        check_endpoints(&format!("{good}{}{}", endpoint_yaml("bare", 4, token), endpoint_yaml("mute", 5, "")));
    assert_eq!((code, text.lines().count()), (Some(2), 2), "{text}");

    for expected in ["endpoint bare: it has no SVID: cannot read svids/bare.t.crt", "\"mute\" generation 1: bad_token"]
    {
        assert!(text.contains(expected), "{expected}: {text}");
    }

    let placements = "endpoints:\n  - {workload_id: good, tenant: t, pod_uid: good, workload_ip: 10.0.0.3}\n";
    let without_svid = "  - {workload_id: bare, tenant: t, pod_uid: bare, workload_ip: 10.0.0.4, uds_socket: uds/a.sock, \
        volumes: [{name: uds, csi: true}], guest: {runtime_class: external}}\n";
    let on_other_node = "  - {workload_id: other, tenant: t, pod_uid: other, workload_ip: 10.0.0.5, node: node-2}\n";
    fs::write(path_of("endpoints.yaml"), &good).unwrap();

    let check_placements = |yaml: &str| {
        fs::write(path_of("placements.yaml"), yaml).unwrap();
        run(&["check", "--config", "supervisor.toml", "--placements", "placements.yaml"], dir.path())
    };
    assert_eq!(check_placements(&format!("{placements}{on_other_node}")), valid());

    let (code, text) = check_placements(&format!("{placements}{without_svid}"));
    assert_eq!((code, text.lines().count()), (Some(2), 2), "{text}");

    for expected in
        ["placements.yaml:3: endpoint bare: it has no SVID: cannot read svids/bare.t.crt", "[sockets] section"]
    {
        assert!(text.contains(expected), "{expected}: {text}");
    }

    let (code, text) = check_placements(&format!("trust_domain: other.test\n{placements}"));
    assert!(code == Some(2) && text.contains("is not in this node's trust domain prod.test"), "{text}");

    // No endpoint has an SVID in a foreign trust domain.
    let (code, text) = check_endpoints(&format!("trust_domain: other.test\n{good}"));
    assert!(code == Some(2) && text.contains("is not in this node's trust domain prod.test"), "{text}");
}

#[test]
fn check_reports_non_isolated_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let managed = CONFIG.replace("mode = \"none\"", "mode = \"managed\"\nsubnet = \"10.64.3.0/24\"");
    fs::write(dir.path().join("supervisor.toml"), managed).unwrap();
    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").unwrap();
    let (_, text) = check(dir.path());
    let namespace_error = ensure_isolated_namespace().err();
    assert_eq!(text.contains("[routes]: managed routes are not allowed"), namespace_error.is_some(), "{text}");
}
