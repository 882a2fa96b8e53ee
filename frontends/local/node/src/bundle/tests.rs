use std::fs;

use nova_bundle::KeyPair;
use nova_engine::Evaluator;
use nova_engine::engine::VECTORS_FILE;
use nova_engine::input::Input;
use nova_local::grant;
use nova_local::rules::preview;
use nova_local_api::{ExposedPort, Forward, ForwardedPort, NetworkMembership, Secret, ServiceNames, WorkloadSpec};
use tempfile::TempDir;

use super::*;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(6 * 3600);

fn home() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::at(dir.path()).unwrap();
    write_private(&home.join("node/key.pem"), KeyPair::es256().unwrap().private_pem.as_bytes()).unwrap();
    dir
}

fn writer(dir: &TempDir, dedicated: Option<&str>) -> BundleWriter {
    let path = dir.path().join(dedicated.unwrap_or("shared"));
    BundleWriter::new(&Home::at(dir.path()).unwrap(), dedicated, path)
}

fn record(spec: WorkloadSpec) -> Workload {
    Workload { host_number: 2, ..spec.into() }
}

fn workload(name: &str, grants: &[&str]) -> Workload {
    let mut spec = WorkloadSpec {
        name: name.to_owned(),
        pod_uid: format!("uid-{name}"),
        exposed: vec![ExposedPort { port: 80, protocol: "http".to_owned() }],
        grants: grants.iter().map(|text| grant::parse(text).unwrap()).collect(),
        ..WorkloadSpec::default()
    };
    spec.guest.image = Some("busybox".to_owned());
    record(spec)
}

/// Returns a dedicated workload that has a secret and calls `db`.
fn vault() -> Workload {
    let secret = Secret {
        watched: None,
        credential: "key".to_owned(),
        variable: "KEY".to_owned(),
        file: None,
        hosts: ["bank.test".to_owned()].into(),
        headers: ["authorization".to_owned()].into(),
        parameters: [].into(),
        allows_app_credentials: false,
    };
    record(WorkloadSpec {
        is_dedicated: true,
        secrets: vec![secret],
        ..workload("vault", &["https://bank.test", "db"]).spec
    })
}

fn read(writer: &BundleWriter) -> nova_bundle::VerifiedBundle {
    nova_engine::dangerous_unverified(&fs::read(&writer.path).unwrap()).unwrap()
}

fn load(writer: &BundleWriter) -> Policy {
    let policy = Policy::load(read(writer)).unwrap();
    policy.self_test().unwrap();
    policy
}

fn allows(policy: &Policy, caller: &str, host: &str) -> bool {
    let input = Input::egress_opaque(format!("local/{caller}"), &host.parse().unwrap(), 80);
    Evaluator::new().decide(policy, &input).allow
}

fn callers<'a>(policy: &'a Policy, callee: &str) -> Vec<&'a str> {
    let peers = policy.data().port_tables(callee, "port-80").flat_map(|port| port.peer.keys());
    peers.filter_map(|id| id.rsplit('/').next()).collect()
}

fn tested_workloads(writer: &BundleWriter) -> BTreeSet<String> {
    let vectors: Vec<TestVector> = serde_json::from_slice(&read(writer).files()[VECTORS_FILE]).unwrap();
    vectors.iter().map(|vector| vector.input.workload().to_owned()).collect()
}

#[test]
fn supervisors_get_only_their_side() {
    let dir = home();
    let all = [&vault(), &workload("db", &["backup.test:80", "vault"])];

    let mut shared = writer(&dir, None);
    shared.write(&all, &all).unwrap();
    assert!(allows(&load(&shared), "db", "vault"));
    assert_eq!(callers(&load(&shared), "db"), ["vault"]);
    assert!(!read(&shared).data_json().contains("bank.test"));

    let mut dedicated = writer(&dir, Some("vault"));
    dedicated.write(&all, &all).unwrap();
    assert_eq!(callers(&load(&dedicated), "vault"), ["db"]);
    assert!(load(&dedicated).data().credentials.contains_key("key"));
    assert!(!read(&dedicated).data_json().contains("backup.test"));
    assert_eq!(read(&dedicated).manifest().only(), Some("local/vault"));
}

#[test]
fn inactive_workloads_are_only_destinations() {
    let dir = home();
    let all = [workload("web", &["db"]), workload("db", &["web"])];
    let mut writer = writer(&dir, None);
    writer.write(&all.each_ref(), &all.each_ref()).unwrap();
    assert_eq!(callers(&load(&writer), "web"), ["db"]);

    writer.write(&[&all[0]], &all.each_ref()).unwrap();
    let policy = load(&writer);
    assert!(allows(&policy, "web", "db"));
    assert!(!policy.has_workload("db"));
    assert!(callers(&policy, "web").is_empty());
    assert!(allows(&preview("db", &all).unwrap(), "db", "web"));
}

#[test]
fn unrelated_changes_keep_dedicated_bundle() {
    let dir = home();
    let mut writer = writer(&dir, Some("vault"));
    let before = [&vault(), &workload("web", &["vault"])];
    let serial = writer.write(&before, &before).unwrap().serial;

    let after = [&workload("new", &["web"]), &vault(), &workload("web", &["a.test", "vault"])];
    assert_eq!(writer.write(&after, &after).unwrap(), Written { serial, is_new: false });
}

#[test]
fn tests_only_changed_workloads() {
    let dir = home();
    let all = [&workload("a", &["a.test"]), &workload("b", &["b.test"])];
    let mut writer = writer(&dir, None);
    writer.write(&all[..1], &all).unwrap();

    writer.write(&all, &all).unwrap();
    assert_eq!(tested_workloads(&writer), ["local/b".to_owned()].into());

    writer.write(&all[..1], &all).unwrap();
    assert_eq!(tested_workloads(&writer), ["local/a".to_owned()].into());
}

#[test]
fn retries_revocation_after_failed_write() {
    let dir = home();
    let all = [&workload("a", &["a.test"])];
    let mut writer = writer(&dir, None);
    writer.write(&all, &all).unwrap();

    let key = dir.path().join("node/key.pem");
    fs::rename(&key, key.with_extension("away")).unwrap();
    writer.write(&[], &[]).unwrap_err();
    fs::rename(key.with_extension("away"), &key).unwrap();

    writer.write(&[], &[]).unwrap();
    assert!(!load(&writer).has_workload("a"));
}

#[test]
fn renews_when_due_or_missing() {
    let dir = home();
    let mut writer = writer(&dir, None);
    let now = SystemTime::now();
    writer.sign_if_due(now).unwrap();
    assert!(!writer.sign_if_due(now + RENEWAL_INTERVAL / 2).unwrap().is_new);
    assert!(writer.sign_if_due(now + RENEWAL_INTERVAL).unwrap().is_new);
    assert!(writer.sign_if_due(now).unwrap().is_new, "the clock was set back");

    fs::remove_file(&writer.path).unwrap();
    assert!(writer.sign_if_due(now).unwrap().is_new);
}

#[test]
fn serials_rise_while_clock_falls() {
    let dir = home();
    let mut now = SystemTime::now();
    let mut last = 0;
    for lost_file in ["vault", "node/bundle.json", "vault"] {
        let mut writer = writer(&dir, Some("vault"));
        for _ in 0..110 {
            now -= LIFETIME;
            let serial = writer.sign_if_due(now).unwrap().serial;
            assert!(serial > last);
            last = serial;
        }

        fs::remove_file(dir.path().join(lost_file)).unwrap();
    }
}

#[test]
fn invalid_record_affects_no_other() {
    let dir = home();
    let all = [&workload("bad", &["169.254.169.254:80"]), &workload("good", &["a.test:80"])];
    check(all[0], &all).unwrap_err();
    check(all[1], &all).unwrap();

    let mut writer = writer(&dir, None);
    writer.write(&all, &all).unwrap();
    assert!(!allows(&load(&writer), "bad", "169.254.169.254"));
    assert!(allows(&load(&writer), "good", "a.test"));
}

fn member(name: &str, network: &str, aliases: &[&str]) -> Workload {
    let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
    let membership = NetworkMembership { aliases, ..NetworkMembership::default() };
    record(WorkloadSpec { networks: [(network.to_owned(), membership)].into(), ..workload(name, &[]).spec })
}

#[test]
fn network_reaches_only_members() {
    let mut narrowed = member("narrowed", "a", &[]);
    narrowed.spec.networks.get_mut("a").unwrap().is_inbound_only = true;
    let all = [member("db", "b", &[]), member("store", "a", &["db"]), member("web", "a", &[]), narrowed];

    assert_eq!(callers(&preview("store", &all).unwrap(), "store"), ["web"]);
    assert_eq!(nova_local::names::resolve("db", &all[2], &all).unwrap().name, "store");

    let policy = preview("web", &all).unwrap();
    assert!(["db", "store", "narrowed"].iter().all(|host| allows(&policy, "web", host)));
    assert!(!["db.local.nova", "a.test"].iter().any(|host| allows(&policy, "web", host)));
}

#[test]
fn network_alias_diverts_no_granted_host() {
    for text in ["api.example.com", "*.example.com", "*"] {
        let web = record(WorkloadSpec { grants: vec![grant::parse(text).unwrap()], ..member("web", "a", &[]).spec });
        let all = [web, member("db", "a", &["api.example.com", "db.internal"])];
        assert_eq!(Vec::from_iter(nova_local::names::aliases(&all[0], &all[1], &all)), ["db", "db.internal"], "{text}");
    }
}

#[test]
fn alias_diverts_no_workload() {
    let all = [member("other", "a", &["db", "x.lan"]), member("db", "a", &[]), member("web", "a", &[])];
    let aliases = |callee| Vec::from_iter(nova_local::names::aliases(&all[2], callee, &all));
    assert_eq!(aliases(&all[0]), ["other", "x.lan"]);
    assert_eq!(aliases(&all[1]), ["db"]);

    let grant = nova_local::names::canonical(&grant::parse("x.lan").unwrap(), &all[2], &all);
    assert_eq!(grant.to_string(), "other");
}

#[test]
fn compiles_large_network() {
    let all: Vec<_> = (0..50).map(|index| member(&format!("w{index}"), "a", &[])).collect();
    let all: Vec<_> = all.iter().collect();
    let dir = home();
    let mut writer = writer(&dir, None);

    writer.write(&all, &all).unwrap();
    assert_eq!(callers(&load(&writer), "w0").len(), 49);
}

#[test]
fn checks_grants_to_new_workload() {
    let service = ServiceNames { name: "db".to_owned(), aliases: ["10.0.0.1".to_owned()].into(), ..Default::default() };
    let db = record(WorkloadSpec { service: Some(service), ..workload("db", &[]).spec });
    check(&db, &[]).unwrap();
    check(&db, &[&workload("web", &["db"])]).unwrap_err();
}

#[test]
fn rejects_ca_of_another_forward() {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();

    let mut all = [workload("a", &[]), workload("b", &[])];
    for workload in &mut all {
        workload.forwards.push(Forward {
            name: format!("forward-{}", workload.name),
            identity: "spiffe://port-forward/user".to_owned(),
            ca_pem: ca.pem(),
            ports: vec![ForwardedPort { number: 81, target: 81 }],
        });
    }

    check(&all[0], &[]).unwrap();
    check(&all[0], &[&all[1]]).unwrap_err();
}

#[test]
fn holds_500_workloads() {
    let dir = home();
    let grants = ["GET,HEAD https://a.test/simple/**", "GET,HEAD https://a.test/pypi/**", "w0"];
    let all: Vec<_> = (0..500).map(|number| workload(&format!("w{number}"), &grants)).collect();
    let all: Vec<_> = all.iter().collect();

    let mut writer = writer(&dir, None);
    writer.write(&all, &all).unwrap();
    let policy = load(&writer);
    assert!(allows(&policy, "w499", "w0"));
    assert_eq!(callers(&policy, "w0").len(), 500);
}

#[test]
fn refuses_wider_grant_beside_tools() {
    const TOOLS: &str = "https://x.a.test/api/mcp tools=read";

    for (tools, other, is_wider) in [
        (TOOLS, "x.a.test", true),
        (TOOLS, "*.a.test", true),
        (TOOLS, "http://x.a.test", true),
        (TOOLS, "udp://x.a.test:443", true),
        (TOOLS, "POST https://*.a.test/*/mcp", true),
        (TOOLS, "https://x.a.test/API/mcp.json", true),
        (TOOLS, "https://x.a.test/b/** literal_paths", true),
        (TOOLS, "*", false),
        (TOOLS, "a.test", false),
        (TOOLS, "x.a.test:22", false),
        (TOOLS, "https://x.a.test/api/v1/**", false),
        (TOOLS, "https://x.a.test/api/mcp tools=write", false),
        ("https://a.test/ tools=read", "https://a.test/**", true),
        ("https://a.test/ tools=read", "https://a.test/token", false),
        ("http://server/mcp mcp_methods=prompts/get", "server.local.nova", true),
        ("http://server/mcp tools=read", "server:443", false),
        ("http://10.1.2.3/mcp tools=read", "10.1.0.0/16:80", true),
        ("http://10.1.2.3/mcp tools=read", "icmp://10.1.0.0/16", false),
    ] {
        for grants in [[tools, other], [other, tools]] {
            match check(&workload("app", &grants), &[]) {
                Ok(()) => assert!(!is_wider, "accepted {grants:?}"),
                Err(error) => assert!(is_wider && error.to_string().contains(tools), "{grants:?}: {error}"),
            }
        }
    }
}

#[test]
fn refuses_open_network_beside_tools() {
    let mut app = workload("app", &["http://server/mcp tools=read"]);
    app.spec.networks.insert("net".to_owned(), NetworkMembership::default());
    assert!(check(&app, &[]).unwrap_err().to_string().contains("the network net"));

    app.spec.networks.get_mut("net").unwrap().is_inbound_only = true;
    check(&app, &[]).unwrap();
}

#[test]
fn warns_of_open_network_beside_path() {
    let mut app = workload("app", &["GET http://server/a"]);
    app.spec.networks.insert("net".to_owned(), NetworkMembership::default());
    let server = record(WorkloadSpec { networks: app.networks.clone(), ..workload("server", &[]).spec });

    let notes = rules::limits::warnings(&app, None, &[&app, &server]).concat();
    assert!(notes.contains("the network net allows calls that 'GET http://server/a' excludes"), "{notes}");
}
