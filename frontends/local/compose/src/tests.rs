//! Tests of the translation from a Compose file to workloads.

use std::collections::BTreeMap;

use nova_local::home::Home;
use nova_local_api::WorkloadSpec;
use nova_local_client::{Callbacks, LocalNode};
use nova_model::spec::HealthcheckSpec;
use nova_proto::spec::Runtime;
use serde_json::json;

use crate::access::AccessSet;
use crate::approval::{describe, growth, requested};
use crate::file::document::Document;
use crate::file::variables::{VariableError, Variables};
use crate::file::yaml::Yaml;
use crate::project::{PlanOptions, PlannedService, Project};
use crate::service::settings;
use crate::up::warnings;

fn variables() -> Variables {
    Variables::from_host([("SET", "value"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into())))
}

fn parse_env_file(text: &str) -> Result<BTreeMap<String, String>, VariableError> {
    let mut parsed = BTreeMap::new();
    variables().parse_env_file_into(text, &mut parsed)?;
    Ok(parsed)
}

/// Merges the files that `---` separates.
fn project(yaml: &str) -> Project {
    let files = yaml.split("\n---").map(|text| Yaml::parse(text).unwrap()).collect();
    Project::new(Document::new(variables(), Default::default()), files, None, "My.Shop".as_ref()).unwrap()
}

fn workloads(yaml: &str) -> Vec<WorkloadSpec> {
    plan(&project(yaml), &[]).unwrap().into_iter().map(|planned| planned.draft.workload).collect()
}

fn plan(project: &Project, selected: &[&str]) -> Result<Vec<PlannedService>, String> {
    let dir = tempfile::tempdir().unwrap();
    let services = selected.iter().map(|key| (*key).to_owned()).collect();
    let options = PlanOptions { services, ..PlanOptions::default() };
    let node = LocalNode::new(&Home::at(dir.path()).unwrap(), Callbacks::default());
    project.plan(&node, &options).map_err(|error| format!("{error:#}"))
}

#[test]
fn interpolates_variables() {
    let variables = variables();
    for (text, expected) in [
        ("$SET/${SET}s", "value/values"),
        ("$$SET $1 5$ $(id)", "$SET $1 5$ $(id)"),
        ("${EMPTY:-a}${EMPTY-b}${UNSET-c}", "ac"),
        ("${EMPTY:+a}${EMPTY+b}${UNSET+c}", "b"),
        ("${UNSET:-${OTHER:-{$SET}}}!", "{value}!"),
        ("${SET:?}${EMPTY?}$MISSING", "value"),
    ] {
        assert_eq!(variables.interpolate(text).unwrap(), expected);
    }

    assert_eq!(Vec::from_iter(variables.missing.take()), ["MISSING"]);
    for text in ["${SET", "${}", "${SET:}", "${SET/a/b}", "${SETé}", "${EMPTY:?}", "${UNSET?why}"] {
        assert!(variables.interpolate(text).is_err(), "{text}");
    }
}

#[test]
fn bounds_nesting() {
    let nested = |depth| format!("{}x{}", "${A:-".repeat(depth), "}".repeat(depth));
    assert_eq!(variables().interpolate(&nested(32)).unwrap(), "x");
    assert!(variables().interpolate(&nested(30_000)).is_err());
    assert!(parse_env_file(&format!("B={}", nested(33))).is_err());
}

#[test]
fn bounds_expansion() {
    let text = format!("A=x\n{}", "A=$A$A\n".repeat(24));
    assert!(parse_env_file(&text).is_err());
}

/// Returns the access of a service with these keys.
fn access(keys: &str) -> AccessSet {
    let project = project(&format!(
        "volumes: {{ other: {{ external: true }}, bound: {{ driver_opts: {{ o: bind, device: /opt }} }} }}
secrets: {{ variable: {{ environment: SET }}, file: {{ file: /etc/passwd }} }}
services: {{ a: {{ <<: {{ image: 'i:1', volumes: ['/srv:/s:ro'] }}, {keys} }}, b: {{ image: i, command: $SET }} }}"
    ));
    requested(&project, &plan(&project, &[]).unwrap()).unwrap()
}

#[test]
fn shows_each_kind_of_access() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "SET").unwrap();
    let path = file.path().canonicalize().unwrap();
    let with_file = |text: &str| text.replace("FILE", path.to_str().unwrap());

    for (keys, expected) in [
        ("image: 'localhost:8200/x'", "run the image localhost:8200/x"),
        ("image: 'oci:/srv/../private'", "run the image oci:/private"),
        ("volumes: ['/srv:/s']", "read and write /srv"),
        ("volumes: ['/srv/..:/s:ro']", "read /\n"),
        (r#"volumes: ["/a\n\e[2K:/s"]"#, r"/a\n\u{1b}[2K"),
        ("volumes: ['other:/s:ro']", "read the external volume other"),
        ("ports: ['0.0.0.0:80:80']", "listen on 0.0.0.0:80, which"),
        ("environment: [SET]", "read your variable SET"),
        ("extends: b", "read your variable SET"),
        ("secrets: [variable]", "read your variable SET"),
        ("secrets: [file]", "read /etc/passwd"),
        ("label_file: FILE", "read the variables in FILE"),
        ("volumes: ['bound:/s']", "read and write /opt"),
        ("volumes_from: [b]", "read and write the volumes of b"),
        ("build: { context: /usr, dockerfile_inline: FROM scratch }", "from the files in /usr"),
        ("build: { dockerfile_inline: FROM r.test/x, args: [SET] }", "image r.test/x\n    read your variable SET"),
        ("build: { dockerfile_inline: FROM x }, x-nova: { build: { allow: db } }", "the build, call db, a workload"),
        ("user: '${UNSET:-${SET:+x}}'", "read your variable SET"),
        ("env_file: FILE", "read your variable SET\n    read the variables in FILE"),
        ("x-nova: { isolation: container }", "host's kernel"),
        ("x-nova: { allow: db.bank.local.nova }", "call db.bank.local.nova, a workload outside"),
        ("x-nova: { presets: pypi }", "https://pypi.org"),
        ("x-nova: { secrets: 'K@a.test,file=FILE,app_credentials=allow' }", "any credential that the app chooses"),
        ("x-nova: { secrets: 'K@a.test,file=FILE,header=x' }", r#"in "FILE" to a.test, in the header "x""#),
    ] {
        let shown = describe(&growth(&access(""), &access(&with_file(keys))));
        assert!(shown.starts_with("  a:\n") && shown.contains(&with_file(expected)), "{keys}: {shown}");
    }
}

#[test]
fn harmless_edits_need_no_approval() {
    let edited = access("image: 'i:2', command: x, environment: [A=1, UNSET], volumes: ['/srv/a:/b:ro', /tmp]");
    assert_eq!(describe(&growth(&access(""), &edited)), "");
}

#[test]
fn volume_name_is_never_a_path() {
    for name in ["../private", "/etc", "~", ".", "a/b", "a:b", ""] {
        let yaml =
            format!("volumes: {{ v: {{ name: '{name}' }} }}\nservices: {{ a: {{ image: i, volumes: [v:/v] }} }}");
        let error = plan(&project(&yaml), &[]).err().unwrap();
        assert!(error.contains("volumes.v: invalid name"), "{error}");
    }
}

#[test]
fn parses_env_files() {
    let text = "# comment\r\nexport A = 1 # one\r\nB='$A #\n2'\nC=\"$A\\t\\$A\\\"\" # c\nD=a#b\nE=\nSET\nUNSET\nF=é";
    let expected =
        [("A", "1"), ("B", "$A #\n2"), ("C", "1\t$A\""), ("D", "a#b"), ("E", ""), ("SET", "value"), ("F", "é")];
    let expected = BTreeMap::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    assert_eq!(parse_env_file(text).unwrap(), expected);
    let error = parse_env_file("A=1\n\nB='hunter2").unwrap_err();
    assert_eq!(format!("{error:#}"), "line 3: the quote is not closed");
}

#[test]
fn translates_every_supported_key() {
    let env_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&env_file, "FROM_FILE='a b'\nFLAG=overridden").unwrap();

    let yaml = r#"
version: "3.9"
x-common: &common { restart: no, read_only: true, x-other: "${UNSET?}" }
volumes: { data: , logs: { name: all-logs } }
services:
  web:
    <<: *common
    image: nginx:${TAG:-1}
    container_name: front
    entrypoint: [sh, -c, ""]
    command: -- 'a b' $$HOME
    environment: { FLAG: yes, MODE: 0755, SET: , UNSET: , x-y: 1 }
    env_file: [ENV_FILE, { path: /missing, required: false }]
    working_dir: /srv
    user: 1000
    ports: ["8080:80", { target: 443, published: "8443", host_ip: "::1" }]
    expose: [80/http]
    volumes: [data:/data, "/etc:/host:ro", { type: volume, source: logs, target: /logs }, { type: tmpfs, target: /t }]
    tmpfs: /run
    healthcheck: { test: [CMD, curl, -f], interval: 1m30s, timeout: 500ms, start_period: 1s, retries: 2 }
    stop_signal: SIGQUIT
    stop_grace_period: 1m
    mem_limit: 1g
    cpus: 0.5
    pids_limit: -1
    tty: true
    stdin_open: "true"
    x-nova: { allow: [db], presets: pypi, isolation: microvm, dedicated: true, max_connections: 12000 }
"#;

    let plan = plan(&project(&yaml.replace("ENV_FILE", env_file.path().to_str().unwrap())), &[]).unwrap();
    let workload = &plan[0].draft.workload;
    let guest = &plan[0].draft.workload.guest;
    assert_eq!(
        [&workload.name, &workload.image_name, workload.project.as_ref().unwrap()],
        ["front", "nginx:1", "myshop"]
    );
    assert_eq!(guest.entrypoint.as_deref().unwrap(), ["sh", "-c", ""]);
    assert_eq!(guest.command, ["--", "a b", "$HOME"]);

    let env: Vec<_> = guest.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(env, ["FLAG=yes", "FROM_FILE=a b", "MODE=493", "SET=value", "x-y=1"]);

    let texts = [&guest.workdir, &guest.user, &guest.stop_signal, &guest.restart].map(Option::as_deref);
    assert_eq!(texts, [Some("/srv"), Some("1000"), Some("SIGQUIT"), None]);
    assert_eq!(guest.runtime, Some(Runtime::Microvm));
    assert_eq!([guest.options.stop_timeout_s, guest.memory_mib, guest.options.millicpus], [60, 1024, 500].map(Some));
    assert_eq!(guest.options.pids_limit, Some(0));
    assert_eq!(workload.max_connections, Some(12_000));
    assert!(guest.options.read_only && guest.tty && guest.stdin && workload.is_dedicated && !guest.attach);

    let published: Vec<_> = workload.published.iter().map(|port| format!("{}>{}", port.listen, port.target)).collect();
    assert_eq!(published, ["127.0.0.1:8080>80", "[::1]:8443>443"]);

    let exposed: Vec<_> = workload.exposed.iter().map(|port| (port.port, port.protocol.as_str())).collect();
    assert_eq!(exposed, [(80, "http"), (443, "tcp")]);

    let mounts = guest.mounts.iter().map(|m| (m.volume.as_deref().or(m.host_path.as_deref()), &*m.target, m.read_only));
    let shared =
        [(Some("myshop_data"), "/data", false), (Some("/etc"), "/host", true), (Some("all-logs"), "/logs", false)];
    let (with_source, tmpfs): (Vec<_>, Vec<_>) = mounts.partition(|mount| mount.0.is_some());
    assert_eq!((with_source, tmpfs.len()), (shared.to_vec(), 2));

    let [interval_ms, timeout_ms, start_period_ms, retries] = [90_000, 500, 1000, 2].map(Some);
    let test = ["CMD", "curl", "-f"].map(str::to_owned).into();
    assert_eq!(guest.healthcheck, Some(HealthcheckSpec { test, interval_ms, timeout_ms, start_period_ms, retries }));
    assert!(workload.grants[0].to_string() == "db" && workload.grants.len() > 1);
}

#[test]
fn reports_all_problems_at_once() {
    let yaml = r#"
networks: { lan: { driver: macvlan } }
x-nova: { allow: [example.com] }
volumes: { nfs: { driver_opts: { type: nfs } } }
services:
  web:
    networks: [lan]
    privileged: true
    devices: [/dev/dri]
    cpuset: 0
    ports: ["53:53/sctp", { target: 80, protocol: sctp }]
    volumes: [undeclared:/data, "/var/run/docker.sock:/s", nfs:/nfs]
    healthcheck: { test: [curl] }
    x-nova: { alow: [db], isolation: none }
  db: { image: redis, environment: ["A=${UNSET:?}"], network_mode: host }
  debug: { image: "${UNSET:?}", privileged: true, profiles: [debug] }
"#;

    let error = plan(&project(yaml), &[]).err().unwrap();
    let paths: Vec<_> = error.lines().skip(1).map(|line| line.trim().split(": ").next().unwrap()).collect();
    let expected = "networks.lan.driver services.db.environment[0] services.db.network_mode cpuset devices \
                    healthcheck.test image ports[0] ports[1].protocol privileged volumes[0] volumes[1] x-nova.alow \
                    x-nova.isolation volumes.nfs.driver_opts x-nova";
    assert_eq!(paths.join(" ").replace("services.web.", ""), expected, "{error}");
}

#[test]
fn skips_udp_ports() {
    let project = project("services: { a: { image: i, ports: [80, 53/udp, { target: 54, protocol: udp }] } }");
    let plan = plan(&project, &[]).unwrap();
    assert!(plan[0].draft.workload.published.iter().map(|port| port.target).eq([80]));

    let warnings = warnings(&project, &plan, Vec::new()).join("\n");
    assert!(warnings.contains("ports[1]") && warnings.contains("ports[2]"), "{warnings}");
}

#[test]
fn parses_scalars_as_compose_does() {
    let aliases = "*v, ".repeat(200);
    let all = workloads(&format!(
        "x-v: [&v a, {aliases}]
services:
  a: {{ image: i, command: 'a #b', entrypoint: [8.0, 1e3, 0755, 089, 12345678901234567890123] }}"
    ));

    assert_eq!(all[0].guest.command, ["a", "#b"]);
    assert_eq!(json!(all[0].guest.entrypoint), json!(["8", "1000", "493", "089", "12345678901234567890123"]));
    assert_eq!(json!(parse_env_file("A: 1\na[0]=b:c\nC= #c").unwrap()), json!({"A": "1", "a[0]": "b:c", "C": "#c"}));
}

#[test]
fn merges_overrides() {
    let all = workloads(
        "
services:
  test: { image: i, command: [a], environment: [A=1, B=1, C=1], ports: [1], expose: [2], volumes: ['/a:/v'], user: u }
  gone: { image: i }
---
services:
  test:
    command: [b]
    environment: { B: 2, C: !reset null }
    ports: !override [3]
    expose: [4]
    volumes: ['/b:/v/']
    user: !reset
  gone: !reset {}",
    );

    let [WorkloadSpec { guest, exposed, .. }] = &all[..] else { panic!("`gone` remains") };
    assert_eq!(json!([guest.command, guest.env, guest.user]), json!([["b"], {"A": "1", "B": "2"}, null]));
    assert_eq!(Vec::from_iter(exposed.iter().map(|exposed| exposed.port)), [2, 4, 3]);
    assert_eq!(Vec::from_iter(guest.mounts.iter().flat_map(|mount| &mount.host_path)), ["/b"]);
}

#[test]
fn other_files_keep_their_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap();
    std::fs::write(dir.join("b.yml"), "services: { b: { image: 'i:${TAG-1}', volumes: [./data:/v] } }").unwrap();
    std::fs::write(dir.join(".env"), "TAG=2").unwrap();

    let dir = dir.display();
    for (yaml, image) in [
        (format!("include: [{dir}/b.yml]"), "i:2"),
        (format!("services: {{ a: {{ extends: {{ file: {dir}/b.yml, service: b }} }} }}"), "i:1"),
    ] {
        let project = project(&yaml);
        let plan = plan(&project, &[]).unwrap();
        assert_eq!(plan[0].service.image, image);

        let shown = describe(&Vec::from_iter(&requested(&project, &plan).unwrap()));
        assert!(
            shown.contains(&format!("read {dir}/b.yml")) && shown.contains(&format!("write {dir}/data")),
            "{shown}"
        );
    }
}

#[test]
fn rejects_cycles_of_files() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let include = format!("include: [{0}, {0}, {0}]", file.path().display());
    std::fs::write(&file, &include).unwrap();

    for yaml in [&include, "services: { a: { extends: b }, b: { extends: a } }"] {
        assert!(plan(&project(yaml), &[]).err().unwrap().contains("it has a cycle"));
    }
}

#[test]
fn built_image_stays_in_project() {
    let project = project(
        "services:
           a: { image: postgres, build: { dockerfile_inline: FROM scratch, args: [SET] } }
           b: { image: 'postgres:latest' }",
    );

    let plan = plan(&project, &["b"]).unwrap();
    assert!(plan[0].draft.workload.image_name.starts_with("localhost/compose/myshop:"));
    assert!(describe(&Vec::from_iter(&requested(&project, &plan).unwrap())).contains("your variable SET"));
}

#[test]
fn applies_deploy() {
    let all = workloads(
        "services:
           a:
             image: i
             mem_limit: 1g
             cpu_quota: 25000
             deploy: { resources: { limits: { memory: 64M, cpus: 2 } }, restart_policy: { max_attempts: 3 } }
           b: { image: i, deploy: { replicas: 0 } }",
    );

    let [WorkloadSpec { guest, .. }] = &all[..] else { panic!("b is started") };
    assert_eq!(json!([guest.memory_mib, guest.options.millicpus, guest.restart]), json!([64, 250, "on-failure:3"]));
}

#[test]
fn wider_network_access_needs_approval() {
    for keys in ["x-nova: { allow: ['b:80'] }", "x-nova: { allow: [] }", "network_mode: none"] {
        let shown = describe(&growth(&access(keys), &access("")));
        assert!(shown.contains("a:\n    call and accept calls from b (network default)"), "{keys}: {shown}");
    }
}

#[test]
fn implied_grant_needs_approval() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "value").unwrap();
    let secret = format!("K@x.a.test,file={}", file.path().display());
    let with_grants = |allow: &str| access(&format!("x-nova: {{ allow: [{allow}], secrets: '{secret}' }}"));

    for (before, after) in
        [("'*', 'https://x.a.test/mcp tools=read'", "'*'"), ("'*.a.test', 'GET https://x.a.test/'", "'*.a.test'")]
    {
        let shown = describe(&growth(&with_grants(before), &with_grants(after)));
        assert_eq!(shown, "  a:\n    call https://x.a.test (has a secret)\n");
    }
}

#[test]
fn deleting_secret_needs_approval() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "value").unwrap();
    let before = access(&format!("x-nova: {{ allow: [a.test], secrets: 'K@a.test,file={}' }}", file.path().display()));
    let after = access("x-nova: { allow: [a.test] }");

    assert_eq!(describe(&growth(&before, &after)), "  a:\n    call a.test\n");
}

#[test]
fn errors_name_compose_keys() {
    for (keys, expected) in [
        ("working_dir: srv", "services.a: working_dir: expected an absolute path; use /app"),
        ("stop_grace_period: 48h", "stop_grace_period: \"172800\" is not in range"),
        ("mem_limit: 1k", "services.a.mem_limit: expected a size"),
        ("tmpfs: ['/a); b', '/a); b']", "volumes or tmpfs: two mounts have the target \"/a); b\"; remove"),
        ("ports: [{ target: 80, host_ip: x }]", "services.a.ports[0].host_ip: "),
        ("x-nova: { allow: ['a.test:port'] }", "services.a.x-nova.allow[0]: "),
        ("x-nova: { secrets: KEY }", "invalid x-nova.secrets: "),
    ] {
        let error = plan(&project(&format!("services: {{ a: {{ image: i, {keys} }} }}")), &[]).err().unwrap();
        assert!(error.contains(expected) && !error.contains("--"), "{error}");
    }
}

#[test]
fn reads_both_forms_of_labels() {
    for labels in ["[tier=$SET, bare]", "{ tier: $SET, bare: }"] {
        let plan = plan(&project(&format!("services: {{ a: {{ image: i, labels: {labels} }} }}")), &[]).unwrap();
        assert_eq!(json!(plan[0].draft.workload.labels), json!({"tier": "value", "bare": ""}));
    }
}

#[test]
fn accepts_only_host_platform() {
    for text in ["linux/amd64", "linux/amd64/v2", "x86_64"] {
        assert_eq!(settings::platform(text).is_ok(), cfg!(target_arch = "x86_64"), "{text}");
    }
    for text in ["linux/arm64", "linux/arm64/v8", "aarch64"] {
        assert_eq!(settings::platform(text).is_ok(), cfg!(target_arch = "aarch64"), "{text}");
    }
}

#[test]
fn warns_about_harmless_keys() {
    let project = project(
        "services: { a: { image: i, logging: { driver: local }, init: true, shm_size: 1g, platform: linux,
           volumes: ['/a:/a:ro,z', { type: tmpfs, target: /b, consistency: cached }],
           healthcheck: { start_interval: 1s } } }",
    );

    let warnings = warnings(&project, &plan(&project, &[]).unwrap(), Vec::new());
    let keys: Vec<_> = warnings.iter().map(|line| &line["services.a.".len()..line.find(':').unwrap()]).collect();
    let expected = "healthcheck.start_interval logging volumes[0] volumes[1].consistency";
    assert_eq!(keys.join(" "), expected);
}

#[test]
fn orders_services_by_dependency() {
    let yaml =
        "services: { a: { image: i, depends_on: [b] }, b: { image: i, depends_on: [d] }, c: { image: i }, d: D }";
    let order = |d: &str, selected| {
        let plan = plan(&project(&yaml.replace('D', d)), selected)?;
        Ok::<_, String>(
            plan.iter().map(|planned| format!("{}{}", planned.service.key, planned.service.depth)).collect::<String>(),
        )
    };
    assert_eq!(order("{ image: i }", &[]).unwrap(), "c0d0b1a2");
    assert_eq!(order("{ image: i }", &["a"]).unwrap(), "d0b1a2");
    assert!(order("{ image: i }", &["e"]).unwrap_err().contains("no service \"e\""));
    assert!(order("{ image: i, depends_on: [a] }", &[]).unwrap_err().contains("cycle among a, b, d"));
}

#[test]
fn dependency_grants_nothing() {
    let project = project(
        "services:
           db: { image: i, expose: [5432] }
           job: { image: i, depends_on: [db], x-nova: { allow: [db] } }
           web: { image: i, depends_on: { db: , job: { condition: service_completed_successfully } },
                  x-nova: { allow: [] } }",
    );

    let plan = plan(&project, &[]).unwrap();
    assert_eq!(plan[2].draft.workload.grants, []);

    let expected = "web depends on db but cannot call it: add db to its `x-nova.allow`";
    assert_eq!(warnings(&project, &plan, Vec::new()), [expected]);
}

#[test]
fn aliases_divert_no_other_name() {
    let project = project(
        "services:
           a: { image: i, expose: [443], hostname: db, networks: { default: { aliases: [api.example.com, x.lan] } } }
           db: { image: i, expose: [443], container_name: myshop-a }
           web: { image: i, x-nova: { allow: [x.lan, db, api.example.com] } }",
    );

    let all: Vec<_> = plan(&project, &[]).unwrap().into_iter().map(|planned| planned.draft.workload).collect();
    let aliases = |callee| Vec::from_iter(nova_local::names::aliases(&all[2], callee, &all));
    assert_eq!(aliases(&all[0]), ["a", "a.myshop.local.nova", "x.lan"]);
    assert_eq!(aliases(&all[1]), ["db", "db.myshop.local.nova", "myshop-a", "myshop-db"]);
    assert_eq!(all[2].grants[0].to_string(), "a");
}

#[test]
fn short_name_stays_in_project() {
    let workload = |yaml| plan(&project(yaml), &[]).unwrap().remove(0).draft.workload;
    let web = workload("services: { web: { image: i, x-nova: { allow: [db, db.local.nova] } } }");
    let own = workload("services: { db: { image: i, expose: [80] } }");
    let foreign = workload("{ name: local, services: { db: { image: i, container_name: db, expose: [80] } } }");

    let rules = json!(nova_local::rules::export(&[web.clone().into(), own.into()]).rules).to_string();
    assert!(rules.contains(r#""workload":"myshop-db""#), "{rules}");
    assert!(nova_local::rules::export(&[web.into(), foreign.into()]).rules.is_empty());
}
