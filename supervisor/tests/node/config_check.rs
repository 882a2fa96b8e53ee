//! `nova-supervisor check` and `run` with files that have mistakes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output};

use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::DevCa;
use nova_supervisor::net::routes::refuse_initial_namespace;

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
    let mut command = Command::new(nova_testkit::supervisor());
    let Output { status, stderr, stdout } = command.args(args).current_dir(dir).output().expect("the command runs");
    let text = String::from_utf8([stdout, stderr].concat()).expect("UTF-8");
    (status.code(), text)
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("the folder");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("a name")).collect();
    names.sort();
    names
}

#[test]
fn check_reports_the_mistakes_of_both_files_and_changes_nothing() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let broken = CONFIG.replace("id = \"node-1\"", "id = \"Node 1\"").replace("keys = ", "kees = ");
    fs::write(dir.path().join("supervisor.toml"), broken).expect("written");
    let placements = "endpoints:\n  - workload_id: Service_A\n    tenant: t\n    workload_ip: 10.0.0.300\n";
    fs::write(dir.path().join("endpoints.yaml"), placements).expect("written");
    let before = names(dir.path());
    let args = ["check", "--config", "supervisor.toml", "--placements", "endpoints.yaml"];
    let (code, text) = run(&args, dir.path());
    assert_eq!(code, Some(2), "{text}");
    for wanted in [
        "supervisor.toml:3:6: node.id: \"Node 1\" is not a name",
        "supervisor.toml:7:2: policy.keys: is missing",
        "supervisor.toml:9:1: policy.kees: there is no such key (remedy: did you mean keys?)",
        "endpoints.yaml:2:",
        "endpoints.yaml:4:",
    ] {
        assert!(text.contains(wanted), "{wanted:?} is not in:\n{text}");
    }
    assert_eq!(names(dir.path()), before);
}

#[test]
fn check_looks_at_the_endpoints_file_of_the_configuration() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    fs::write(dir.path().join("supervisor.toml"), CONFIG).expect("written");
    let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("endpoints.yaml does not exist"), "{text}");
    let (ran, said) = run(&["run", "--config", "supervisor.toml"], dir.path());
    assert!(ran == code && said.ends_with(&text), "as the start says: {ran:?} {said}");
    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").expect("written");
    let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    assert_eq!((code, text.as_str()), (Some(0), "no mistakes\n"));
}

#[test]
fn check_finds_a_port_whose_certificate_the_configuration_does_not_have() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let row = "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.3\n    \
        backend: {vsock_cid: 3}\n    boot_token: 00000000000000000000000000000001\n    ports: \
        [{name: edge, port: 443, mode: tls, protocol: http, certificate: edge}]\n";
    fs::write(dir.path().join("endpoints.yaml"), row).expect("written");
    fs::write(dir.path().join("supervisor.toml"), CONFIG).expect("written");
    let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("endpoints.yaml:2: endpoint a: port edge names certificate \"edge\""), "{text}");
    let with = format!("{CONFIG}[[certificates]]\nname = \"edge\"\nchain = \"a.crt\"\nkey = \"a.key\"\n");
    fs::write(dir.path().join("supervisor.toml"), with).expect("written");
    let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    assert_eq!(code, Some(2), "its files are not there: {text}");
    assert!(text.starts_with("[[certificates]]: cannot read") && text.lines().count() == 1, "{text}");
}

#[test]
fn check_refuses_what_a_port_says_of_tls_that_it_does_not_speak() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    fs::write(dir.path().join("supervisor.toml"), CONFIG).expect("written");
    for (port, wanted) in [
        ("mode: tcp, protocol: http, tls12: true", "tls12 has no meaning on this port"),
        ("mode: mtls, protocol: http, certificate: edge", "certificate has no meaning on this port"),
        ("mode: mtls, protocol: http, strip_token: true", "strip_token has no meaning on this port"),
        ("mode: tls, protocol: tcp, strip_token: true", "strip_token has no meaning on this port"),
        ("mode: tls, protocol: http, certificate: ../edge", "certificate"),
        ("mode: tls, protocol: http, tls12: 1", "tls12 is neither true nor false"),
    ] {
        let row = format!(
            "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.3\n    ports: \
             [{{name: edge, port: 443, {port}}}]\n"
        );
        fs::write(dir.path().join("endpoints.yaml"), row).expect("written");
        let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
        assert!(code == Some(2) && text.contains(wanted), "{port}: {text}");
    }
}

#[test]
fn run_with_mistakes_starts_nothing_and_says_all_of_them() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    fs::write(dir.path().join("supervisor.toml"), "[node]\nslot = 9\n").expect("written");
    let (code, text) = run(&["run", "--config", "supervisor.toml"], dir.path());
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("8 mistakes; nothing was started or changed"), "{text}");
    assert_eq!(names(dir.path()), ["supervisor.toml"]);
    let (code, _) = run(&["run", "--config", "absent.toml"], dir.path());
    assert_eq!(code, Some(2));
    let (code, _) = run(&["run"], dir.path());
    assert_eq!(code, Some(2));
}

#[test]
fn check_finds_what_the_start_would_fail_on_and_both_say_it_once() {
    let with = |from: &str, to: &str| CONFIG.replace(from, to);
    let more = |sections: &str| format!("{CONFIG}{sections}");
    let files = "source = \"files\"\ndir = \"none\"\ntrust_domain = \"example.org\"";
    for (config, wanted) in [
        (with("\"store\"", "\"file\""), "[policy] store: "),
        (with("\"store\"", "\"file/store\""), "[policy] store: "),
        (with("source = \"dev\"", files), "[identity]: "),
        (
            with("source = \"dev\"", "source = \"dev\"\nbundle_out = \"none/ca.pem\""),
            "[identity] bundle_out: none cannot be",
        ),
        (with("source = \"dev\"", "source = \"dev\"\ncrls = [\"none.crl\"]"), "[identity]: cannot read none.crl"),
        (with("\"audit.jsonl\"", "\"none/audit.jsonl\""), "[audit] file: none cannot be used"),
        (with("\"audit.jsonl\"", "\"shut/audit.jsonl\""), "[audit] file: shut cannot be used (Permission denied"),
        (with("\"audit.jsonl\"", "\"shut-file\""), "[audit] file: shut-file cannot be written (Permission denied"),
        (with("\"store\"", "\"shut/store\""), "[policy] store: cannot write to shut;"),
        (
            with("\"admin.sock\"", "\"shut/admin.sock\""),
            "[admin] socket: the folder of admin.socket, shut, cannot be used",
        ),
        (with("\"audit.jsonl\"", "\"folder\""), "[audit] file: folder is a folder"),
        (with("\"audit.jsonl\"", "\"pipe\""), "[audit] file: pipe is a pipe"),
        (with("\"audit.jsonl\"", "\"audit.jsonl\"\nopa_file = \"pipe\""), "[audit] opa_file: pipe is a pipe"),
        (with("\"audit.jsonl\"", "\"./folder/../bundle.tar.gz\""), "are both"),
        (with("\"audit.jsonl\"", "\"endpoints.yaml\""), "[audit] file and [endpoints] file are both"),
        (with("\"admin.sock\"", "\"none/admin.sock\""), "[admin] socket: the folder of admin.socket"),
        (with("\"admin.sock\"", "\"open/admin.sock\""), "can be changed by others"),
        (with("\"admin.sock\"", "\"file\""), "is not a socket"),
        (with("\"endpoints.yaml\"", "\"large.yaml\""), "[endpoints]: large.yaml is larger than"),
        (with("\"endpoints.yaml\"", "\"pipe\""), "[endpoints]: pipe is not a regular file"),
        (more("[credentials]\ndir = \"none\"\n"), "[credentials]: the folder none"),
        (more("[interception]\nchain = \"none.pem\"\nkey = \"none.key\"\n"), "[interception]: cannot read none.pem"),
        (
            more("[[certificates]]\nname = \"c\"\nchain = \"none.pem\"\nkey = \"none.key\"\n"),
            "[[certificates]]: cannot read",
        ),
    ] {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let at = |name: &str| dir.path().join(name);
        for (name, text) in [
            ("supervisor.toml", config.as_str()),
            ("endpoints.yaml", "endpoints: []\n"),
            ("file", ""),
            ("shut-file", ""),
            ("bundle.tar.gz", ""),
        ] {
            fs::write(at(name), text).expect("written");
        }
        fs::File::create(at("large.yaml")).and_then(|file| file.set_len(17 << 20)).expect("a large file");
        for folder in ["folder", "open", "shut"] {
            fs::create_dir(at(folder)).expect("a folder");
        }
        for (name, mode) in [("open", 0o777), ("shut", 0o555), ("shut-file", 0o444)] {
            fs::set_permissions(at(name), Permissions::from_mode(mode)).expect("its mode");
        }
        nix::unistd::mkfifo(&at("pipe"), nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
        let before = names(dir.path());
        let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
        assert!(code == Some(2) && text.contains(wanted), "{wanted}: {code:?} {text}");
        assert_eq!(text.lines().count(), 1, "said once: {text}");
        assert!(text.matches("os error").count() <= 1, "{text}");
        let (ran, said) = run(&["run", "--config", "supervisor.toml"], dir.path());
        assert!(ran == Some(2) && said.ends_with(&text), "{wanted}: {ran:?} {said}");
        assert_eq!(names(dir.path()), before, "{wanted}: nothing is changed");
    }
}

#[test]
#[ignore = "root: needs root"]
fn check_looks_at_folders_as_the_user_that_the_supervisor_becomes() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().expect("a temporary folder");
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("its mode");
    let config = CONFIG.replace("mode = \"dev\"", "mode = \"dev\"\nuid = 990\ngid = 990");
    fs::write(dir.path().join("supervisor.toml"), config).expect("written");
    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").expect("written");
    let (code, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    assert_eq!((code, text.matches("Permission denied").count()), (Some(2), 3), "store, log and socket: {text}");
    chown(dir.path(), Some(990), Some(990)).expect("given to that user");
    assert_eq!(run(&["check", "--config", "supervisor.toml"], dir.path()), (Some(0), "no mistakes\n".to_owned()));
}

#[test]
fn check_names_every_endpoint_that_would_not_serve_and_the_start_goes_on_with_the_others() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let at = |name: &str| dir.path().join(name);
    let ca = DevCa::generate().expect("a CA");
    fs::create_dir(at("svids")).expect("a folder");
    fs::write(at("svids/bundle.pem"), ca.certificate_pem()).expect("written");
    let id = SpiffeId::new("spiffe://prod.test/t/t/w/good").expect("an id");
    let issued = ca.issue(&id, "good.t.nova", std::time::Duration::from_secs(3600)).expect("issued");
    fs::write(at("svids/good.t.crt"), issued.chain_pem()).expect("written");
    fs::write(at("svids/good.t.key"), issued.key_pem().as_bytes()).expect("written");
    fs::set_permissions(at("svids/good.t.key"), Permissions::from_mode(0o600)).expect("set");
    let row = |name: &str, ip: u8, more: &str| {
        format!(
            "  - {{workload_id: {name}, tenant: t, pod_uid: {name}, workload_ip: 10.0.0.{ip}, backend: {{vsock_cid: {ip}}}{more}}}\n"
        )
    };
    let token = ", boot_token: 00000000000000000000000000000001";
    let files = "source = \"files\"\ndir = \"svids\"\ntrust_domain = \"prod.test\"";
    fs::write(at("supervisor.toml"), CONFIG.replace("source = \"dev\"", files)).expect("written");
    let check = |rows: &str| {
        fs::write(at("endpoints.yaml"), rows).expect("written");
        run(&["check", "--config", "supervisor.toml"], dir.path())
    };
    let good = format!("endpoints:\n{}", row("good", 3, token));
    assert_eq!(check(&good), (Some(0), "no mistakes\n".to_owned()));
    let (code, text) = check(&format!("{good}{}{}", row("bare", 4, token), row("mute", 5, "")));
    assert_eq!((code, text.lines().count()), (Some(2), 2), "{text}");
    for wanted in ["endpoint bare: it has no SVID: cannot read svids/bare.t.crt", "\"mute\" generation 1: bad_token"] {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    let placed = "endpoints:\n  - {workload_id: good, tenant: t, pod_uid: good, workload_ip: 10.0.0.3}\n";
    let bare = "  - {workload_id: bare, tenant: t, pod_uid: bare, workload_ip: 10.0.0.4, uds_socket: uds/a.sock, \
        volumes: [{name: uds, csi: true}], guest: {runtime_class: container}}\n";
    let elsewhere = "  - {workload_id: other, tenant: t, pod_uid: other, workload_ip: 10.0.0.5, node: node-2}\n";
    fs::write(at("endpoints.yaml"), &good).expect("written");
    let check_placed = |rows: &str| {
        fs::write(at("placements.yaml"), rows).expect("written");
        run(&["check", "--config", "supervisor.toml", "--placements", "placements.yaml"], dir.path())
    };
    assert_eq!(check_placed(&format!("{placed}{elsewhere}")), (Some(0), "no mistakes\n".to_owned()));
    let (code, text) = check_placed(&format!("{placed}{bare}"));
    assert_eq!((code, text.lines().count()), (Some(2), 2), "{text}");
    for wanted in
        ["placements.yaml:3: endpoint bare: it has no SVID: cannot read svids/bare.t.crt", "section [sockets]"]
    {
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
    let (code, text) = check_placed(&format!("trust_domain: other.test\n{placed}"));
    assert!(code == Some(2) && text.contains("is not in this node's trust domain prod.test"), "{text}");
    // Another trust domain than the node's: nobody there has an SVID.
    let (code, text) = check(&format!("trust_domain: other.test\n{good}"));
    assert!(code == Some(2) && text.contains("is not in this node's trust domain prod.test"), "{text}");
}

#[test]
fn check_says_what_the_start_would_refuse_of_its_network_namespace() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let managed = CONFIG.replace("mode = \"none\"", "mode = \"managed\"\nsubnet = \"10.64.3.0/24\"");
    fs::write(dir.path().join("supervisor.toml"), managed).expect("written");
    fs::write(dir.path().join("endpoints.yaml"), "endpoints: []\n").expect("written");
    let (_, text) = run(&["check", "--config", "supervisor.toml"], dir.path());
    let refused = refuse_initial_namespace().err();
    assert_eq!(text.contains("[routes]: managed routes are refused"), refused.is_some(), "{text}");
}
