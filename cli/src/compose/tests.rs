//! Tests of the translation from a Compose file to workloads.

use std::collections::BTreeMap;

use nova_local::home::Home;
use nova_model::spec::HealthcheckSpec;
use nova_proto::spec::Runtime;

use super::access::AccessSet;
use super::approval::{describe, growth, requested};
use super::commands::warnings;
use super::document::Document;
use super::project::{PlannedService, Project};
use super::runner::format_line;
use super::variables::Variables;

fn variables() -> Variables {
    Variables::from_host([("SET", "value"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into())))
}

fn project(yaml: &str) -> Project {
    Project::new(Document::parse(yaml, variables(), Default::default()).unwrap(), None, "My.Shop".as_ref()).unwrap()
}

fn plan(project: &Project, selected: &[&str]) -> Result<Vec<PlannedService>, String> {
    let dir = tempfile::tempdir().unwrap();
    let selected: Vec<String> = selected.iter().map(|key| (*key).to_owned()).collect();
    project.plan(&Home::at(dir.path()).unwrap(), &selected).map_err(|error| format!("{error:#}"))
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
    assert!(variables().parse_env_file(&format!("B={}", nested(33))).is_err());
}

#[test]
fn bounds_expansion() {
    let text = format!("A=x\n{}", "A=$A$A\n".repeat(24));
    assert!(variables().parse_env_file(&text).is_err());
}

/// Returns the access of a service with these keys.
fn access(keys: &str) -> AccessSet {
    let project = project(&format!(
        "volumes: {{ other: {{ external: true }} }}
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
    assert_eq!(variables().parse_env_file(text).unwrap(), expected);
    let error = variables().parse_env_file("A=1\n\nB='hunter2").unwrap_err();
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
    assert_eq!(env, ["FLAG=yes", "FROM_FILE=a b", "MODE=0755", "SET=value", "x-y=1"]);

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
networks: { back: { internal: true } }
x-nova: { allow: [example.com] }
volumes: { nfs: { driver_opts: { type: nfs } } }
services:
  web:
    build: .
    ports: ["53:53/udp", { target: 80, mode: host }]
    volumes: [undeclared:/data, { type: bind, source: /, target: /a, bind: { propagation: shared } }]
    healthcheck: { test: [curl] }
    container_name: my/web
    depends_on: { ghost: { condition: service_started, restart: true } }
    x-nova: { alow: [db], isolation: none }
  my_db: { image: redis, environment: ["A=${UNSET:?}"], x-nova: { presets: [unknown] } }
"#;

    let error = plan(&project(yaml), &[]).err().unwrap();
    let mut paths: Vec<_> = error.lines().skip(1).map(|line| line.trim().split(": ").next().unwrap()).collect();
    paths.sort_unstable();
    let web = "build container_name depends_on depends_on.ghost.restart healthcheck.test image ports[0] \
               ports[1].mode volumes[0] volumes[1].bind x-nova.alow x-nova.isolation";
    let web: Vec<_> = web.split(' ').map(|path| format!("services.web.{path}")).collect();
    let db = "services.my_db.environment[0] services.my_db.x-nova.presets[0]";
    assert_eq!(
        paths.join(" "),
        format!("networks.back.internal {db} {} volumes.nfs.driver_opts x-nova", web.join(" ")),
        "{error}"
    );
    assert!(error.contains("build: not supported; build the image") && error.contains("one of microvm, container"));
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
        assert_eq!(serde_json::json!(plan[0].draft.workload.labels), serde_json::json!({"tier": "value", "bare": ""}));
    }
}

#[test]
fn warns_about_harmless_keys() {
    let project = project(
        "services: { a: { image: i, logging: {}, init: true, shm_size: 1g, platform: linux/amd64,
           volumes: ['/a:/a:ro,z', { type: tmpfs, target: /b, consistency: cached }],
           healthcheck: { start_interval: 1s } } }",
    );

    let warnings = warnings(&project, &plan(&project, &[]).unwrap(), Vec::new(), true);
    let keys: Vec<_> = warnings.iter().map(|line| &line["services.a.".len()..line.find(':').unwrap()]).collect();
    let expected = "healthcheck.start_interval logging shm_size volumes[0] volumes[1].consistency";
    assert_eq!(keys.join(" "), expected);
}

#[test]
fn orders_services_by_dependency() {
    let yaml =
        "services: { a: { image: i, depends_on: [b] }, b: { image: i, depends_on: [d] }, c: { image: i }, d: D }";
    let order = |d: &str, selected| {
        let plan = plan(&project(&yaml.replace('D', d)), selected)?;
        Ok::<_, String>(
            plan.iter().map(|planned| format!("{}{}", planned.service.key, planned.depth)).collect::<String>(),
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
           web: { image: i, depends_on: { db: , job: { condition: service_completed_successfully } } }",
    );

    let plan = plan(&project, &[]).unwrap();
    assert_eq!(plan[2].draft.workload.grants, []);

    let expected = "web depends on db but cannot call it: add db to its `x-nova.allow`";
    assert_eq!(warnings(&project, &plan, Vec::new(), true), [expected]);
}

#[test]
fn aliases_divert_no_other_name() {
    let project = project(
        "services:
           a: { image: i, expose: [443], hostname: db, networks: { default: { aliases: [api.example.com, x.y] } } }
           db: { image: i, expose: [443], container_name: myshop-a }
           web: { image: i, x-nova: { allow: [x.y, db, 'https://api.example.com'] } }",
    );

    let all: Vec<_> = plan(&project, &[]).unwrap().into_iter().map(|planned| planned.draft.workload).collect();
    let aliases = |callee| Vec::from_iter(nova_local::names::aliases(&all[2], callee, &all));
    assert_eq!(aliases(&all[0]), ["a", "a.myshop.local.nova", "x.y"]);
    assert_eq!(aliases(&all[1]), ["db", "db.myshop.local.nova", "myshop-a", "myshop-db"]);
    assert_eq!(all[2].grants[0].to_string(), "a");
}

#[test]
fn short_name_stays_in_project() {
    let workload = |yaml| plan(&project(yaml), &[]).unwrap().remove(0).draft.workload;
    let web = workload("services: { web: { image: i, x-nova: { allow: [db, db.local.nova] } } }");
    let own = workload("services: { db: { image: i, expose: [80] } }");
    let foreign = workload("{ name: local, services: { db: { image: i, container_name: db, expose: [80] } } }");

    assert!(crate::rules::yaml::file(&nova_local::rules::export(&[web.clone(), own])).contains("workload: myshop-db"));
    assert!(crate::rules::yaml::file(&nova_local::rules::export(&[web, foreign])).contains("rules: []"));
}

#[test]
fn service_cannot_overwrite_its_prefix() {
    assert_eq!(format_line("web", 4, "\rdb | é\t\x1b[1A\r\n".as_bytes()), "web  | \\rdb | é\t\\u{1b}[1A\n");
}
