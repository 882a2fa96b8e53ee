//! Checks flags by compiling their rules and evaluating calls against them.

use nova_engine::data::{EgressTarget, NodeData};
use nova_engine::decision::Decision;
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_engine::reference;
use nova_engine::transport::TunnelRules;
use nova_local::grant;
use nova_local::rules::check;
use nova_local::shares::SharedPaths;
use nova_local_api::{ExposedPort, Grant, PublishedPort, WorkloadSpec};
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::spec::{AppCredentials, RuleSpec};

use super::*;

const WORKLOADS: &str = "endpoints:
- {workload_id: app, tenant: local, pod_uid: p1, workload_ip: 10.77.0.1,
   ports: [{name: published-0, port: 1, mode: tcp, protocol: tcp}]}
- {workload_id: api, tenant: local, pod_uid: p2, workload_ip: 10.77.0.2,
   ports: [{name: port-8000, port: 8000, mode: mtls, protocol: http},
           {name: port-5432, port: 5432, mode: mtls, protocol: tcp}]}";

/// Applies flags to the workload `app`. A flag is a grant, `+PRESET` or `VARIABLE@HOSTS`.
fn configure(flags: &[&str]) -> anyhow::Result<Workload> {
    let value = tempfile::NamedTempFile::new()?;
    std::fs::write(&value, "s3cr3t-value\n")?;

    let mut args = AccessRequest::default();
    for flag in flags {
        match flag.strip_prefix('+') {
            Some(preset) => args.preset.push(preset.to_owned()),
            None if flag.starts_with("KEY") => args.secret.push(format!("{flag},file={}", value.path().display())),
            None => args.allow.push((*flag).to_owned()),
        }
    }

    let published = vec![PublishedPort { listen: "[::]:8080".parse()?, target: 80 }];
    let mut app =
        Workload::from(WorkloadSpec { name: "app".into(), pod_uid: "p1".into(), published, ..WorkloadSpec::default() });
    let values = args.configure(&mut app.spec, &SharedPaths::default(), &|_| {})?;
    assert!(values.iter().all(|(_, value)| **value == b"s3cr3t-value"));
    Ok(app)
}

fn compile(app: Workload) -> NodeData {
    let exposed =
        [(8000, "http"), (5432, "tcp")].map(|(port, protocol)| ExposedPort { port, protocol: protocol.into() });
    let api = Workload::from(WorkloadSpec { name: "api".into(), exposed: exposed.into(), ..WorkloadSpec::default() });
    let spec = rules::export(&[app, api]);
    let text = yaml::file(&spec);
    assert!(text.lines().all(|line| line.len() <= output::MIN_WIDTH), "{text}");

    let rules = SourceText { file: "r", text: &text };
    let workloads = SourceText { file: "w", text: WORKLOADS };
    let compiled = compile_texts(rules, workloads, &CompileOptions::default(), &|_| Ok(Vec::new()));
    let exported = compiled.unwrap_or_else(|report| panic!("{report}\n{text}"));

    let rules = nova_policy::rules::validate("r", &spec).unwrap();
    let table = nova_model::parse("w", WORKLOADS).unwrap();
    let data = nova_policy::compile::compile(&rules, &table, &CompileOptions::default()).unwrap();
    assert_eq!(data, exported, "the export differs from the rules in force");
    data
}

fn data(flags: &[&str]) -> NodeData {
    compile(configure(flags).unwrap())
}

/// Decides `HOST PORT`, `HOST PORT udp` or `HOST PORT METHOD PATH`.
fn decide(data: &NodeData, call: &str) -> Decision {
    let words: Vec<&str> = call.split(' ').collect();
    let host = words[0].parse().unwrap();
    let port = words[1].parse().unwrap();
    let input = match words[2..] {
        [method, path] => {
            Input::egress_request("app", &host, port, method, &CanonicalPath::parse(path.as_bytes()).unwrap())
        }
        [_] => Input::egress_udp("app", &host, port),
        _ => Input::egress_opaque("app", &host, port),
    };
    reference::decide(data, &input)
}

fn intercepts(data: &NodeData, host: &str) -> bool {
    TunnelRules::new(data, &Input::egress_opaque("app", &host.parse().unwrap(), 443)).intercepts()
}

fn target<'a>(data: &'a NodeData, call: &str) -> &'a EgressTarget {
    &data.targets[&data.full_name("app").unwrap()][&*decide(data, call).rule_id][0]
}

#[test]
fn grants_allow_only_what_they_name() {
    let cases: [(&str, &[&str], &[&str]); 12] = [
        ("api", &["api 8000", "api.local.nova 5432"], &["api 80"]),
        ("api:5432", &["api 5432"], &["api 8000"]),
        ("get http://api:8000/v1/**", &["api 8000 GET /v1/a"], &["api 8000 PUT /v1/a", "api 8000"]),
        ("GET http://api:5432/", &[], &["api 5432", "api 5432 GET /"]),
        ("A.test", &["a.test 443", "a.test 80 PUT /a//b%2Fc"], &["a.test 22", "a.test 80", "b.a.test 443"]),
        ("*.a.test:22", &["b.a.test 22"], &["a.test 22", "b.a.test 22 udp"]),
        ("GET,PUT https://a.test/x/*", &["a.test 443 PUT /x/1"], &["a.test 443", "a.test 443 GET /x/1/2"]),
        ("10.1.0.0/16:22", &["10.1.2.3 22"], &["10.2.0.1 22"]),
        ("GET http://10.1.2.3:81/x", &["10.1.2.3 81 GET /x"], &["10.1.2.3 81"]),
        ("udp://a.test:123", &["a.test 123 udp"], &["a.test 123"]),
        (
            "+npm",
            &["registry.npmjs.org 443 GET /@types%2Fnode"],
            &["registry.npmjs.org 443 PUT /left-pad", "registry.npmjs.org 443"],
        ),
        (
            "+github-read",
            &["github.com 443 GET /a/b.git/info/refs", "github.com 443 POST /a/b.git/git-upload-pack"],
            &["github.com 443 POST /a/b.git/git-receive-pack", "github.com 22"],
        ),
    ];
    for (flag, allowed, denied) in cases {
        let data = data(&[flag]);
        allowed.iter().for_each(|call| assert!(decide(&data, call).allow, "{flag} denies {call}"));
        denied.iter().for_each(|call| assert!(!decide(&data, call).allow, "{flag} allows {call}"));
    }
}

#[test]
fn rejects_invalid_grants_with_examples() {
    let hosts = [
        "",
        "GET https://*/",
        "host.docker.internal",
        "*.com",
        "localhost:80",
        "a.test:0",
        "a.test/x",
        "a b.test",
        "u@a.test",
        "ftp://a.test",
    ];
    let addresses = ["10.0.0.1", "169.254.169.254:80", "127.0.0.1:80", "0.0.0.0/0:80", "fd00::1:80", "icmp://a.test"];
    let requests = ["GET a.test", "TRACE https://a.test", "https://a.test/a*", "https://a.test/?q", "https://api"];
    let options = ["a.test:1 websocket", "a.test addresses=127.0.0.0/8", "api addresses=10.0.0.0/8", "udp://a.test"];

    for flag in ["localhost:5000", "127.0.0.1:5000"] {
        assert!(configure(&[flag]).err().unwrap().to_string().contains("host.docker.internal:PORT"), "{flag}");
    }

    for flag in [&hosts[..], &addresses, &requests, &options].concat() {
        let error = configure(&[flag]).err().unwrap_or_else(|| panic!("accepted {flag:?}")).to_string();
        assert!(error.contains("Examples:"), "{error}");
    }
}

#[test]
fn every_combination_compiles() {
    let flags = [
        "a.test",
        "*.x.a.test",
        "b.x.a.test:443 addresses=10.1.0.0/16",
        "GET https://*.a.test/v1/**",
        "http://b.x.a.test:443",
        "wss://b.x.a.test/socket",
        "[fd00::/64]:22",
        "icmp://10.1.0.0/16",
        "udp://a.test:443",
        "missing",
        "api",
        "KEY@b.x.a.test,a.test",
        "*",
    ];

    let configured = flags.map(|flag| configure(&[flag]).unwrap());

    for (index, first) in configured.iter().enumerate() {
        for (second, third) in
            configured[index..].iter().flat_map(|second| [(second, first), (second, &configured[11])])
        {
            let grants = [first, second, third].into_iter().flat_map(|workload| workload.grants.clone()).collect();
            let app = Workload::from(WorkloadSpec { grants, ..third.spec.clone() });
            assert!(serde_json::from_value::<Workload>(serde_json::to_value(&app).unwrap()).unwrap() == app);
            match check(&app) {
                Ok(()) => drop(compile(app)),
                Err(error) => assert!(error.to_string().contains("either HTTP or HTTPS"), "{error}"),
            }
        }
    }
}

#[test]
fn presets_compile_together() {
    let mut flags = vec!["KEY@pypi.org,github.com".to_owned(), "deb.debian.org".to_owned(), "*".to_owned()];
    for name in Preset::built_in_names() {
        flags.push(format!("+{name}"));
        flags.extend(Preset::built_in(name).unwrap().secrets.iter().map(|secret| format!("KEY_{secret}")));
    }

    let data = data(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    for call in [
        "api.openai.com 443 POST /v1/responses",
        "api.anthropic.com 443 POST /v1/messages",
        "generativelanguage.googleapis.com 443 POST /v1beta/models/gemini-pro:streamGenerateContent",
    ] {
        assert!(decide(&data, call).credential.starts_with("key-"), "{call}");
    }

    for call in ["api.github.com 443 GET /repositories/1/issues", "api.github.com 443 GET /repos/a/b/branches/c%2Fd"] {
        assert!(decide(&data, call).allow, "{call}");
    }

    for call in ["api.openai.com 443 POST /v1/files", "api.anthropic.com 443 POST /v1/files"] {
        assert!(decide(&data, call).credential.is_empty(), "{call}");
    }
}

#[test]
fn wildcard_carries_no_secret() {
    for wildcard in ["*", "*.a.test", "https://*.a.test/**"] {
        let data = data(&[wildcard, "GET https://b.a.test/v1/**", "KEY@b.a.test"]);
        assert!(intercepts(&data, "b.a.test"), "{wildcard} prevents interception");
        assert!(decide(&data, "b.a.test 443 GET /v1/x").credential.starts_with("key-"), "{wildcard}");

        for call in ["b.a.test 443 POST /keys", "c.a.test 443 GET /v1/x"] {
            let decision = decide(&data, call);
            assert!(decision.allow && decision.credential.is_empty(), "{wildcard}: {call}");
        }
    }
}

#[test]
fn stores_implied_grant() {
    for wildcard in ["*", "*.a.test"] {
        let app = configure(&[wildcard, "KEY@b.a.test"]).unwrap();
        assert_eq!(grant::join(&app.grants, " "), format!("{wildcard} https://b.a.test"));
    }
}

/// Returns the rules of `app` for external destinations, without their IDs.
fn external_rules(app: &Workload) -> Vec<RuleSpec> {
    let rules = rules::export(std::slice::from_ref(app)).rules.into_iter();
    rules.filter(|rule| rule.to.external.is_some()).map(|rule| RuleSpec { id: None, ..rule }).collect()
}

#[test]
fn secret_filters_every_inspected_port() {
    for (secret, expected) in [("KEY@a.test", Some(AppCredentials::Deny)), ("KEY@a.test,app_credentials=allow", None)] {
        let app = configure(&["a.test", "http://a.test:8080", "GET https://a.test:8443/x", secret]).unwrap();
        let filters: Vec<_> = external_rules(&app).iter().map(|rule| rule.app_credentials).collect();
        assert_eq!(filters, [expected; 4]);
    }
}

#[test]
fn removal_leaves_other_rules_unchanged() {
    let grants = [
        "*",
        "*.a.test addresses=10.1.0.0/16",
        "*.a.test:443 sni_optional",
        "GET https://*.a.test/v1/** no_credentials",
        "b.a.test",
        "b.a.test:8443",
        "http://b.a.test:443",
        "GET https://b.a.test:8443/x no_get_body",
        "https://b.a.test/mcp tools=read",
    ]
    .map(|text| grant::parse(text).unwrap());

    for secrets in [&[][..], &["KEY@b.a.test"], &["KEY1@b.a.test,app_credentials=allow", "KEY2@b.a.test,c.a.test"]] {
        let app = configure(secrets).unwrap();
        let rules_of =
            |grants: Vec<Grant>| external_rules(&Workload::from(WorkloadSpec { grants, ..app.spec.clone() }));

        // Every subset has exactly the rules that its grants have alone.
        for mask in 0..1 << grants.len() {
            let indexes = (0..grants.len()).filter(|index| mask & (1 << index) != 0);
            let subset: Vec<_> = indexes.map(|index| grants[index].clone()).collect();

            let alone: Vec<_> = subset.iter().flat_map(|grant| rules_of(vec![grant.clone()])).collect();
            let together = rules_of(subset.clone());
            assert!(together.iter().all(|rule| alone.contains(rule)), "{subset:?} with {secrets:?}");
            assert!(alone.iter().all(|rule| together.contains(rule)), "{subset:?} with {secrets:?}");
        }
    }
}

fn warnings(previous: &[&str], added: &[&str]) -> Vec<String> {
    let app = configure(&[previous, added].concat()).unwrap();
    rules::limits::warnings(&app, Some(&configure(previous).unwrap()), &[&app])
}

#[test]
fn warns_once_of_ineffective_limits() {
    let cases: [(&[&str], &str); 6] = [
        (&["a.test", "GET https://a.test/x"], "'a.test' allows calls that 'GET https://a.test/x' excludes"),
        (&["*", "KEY@a.test"], "'https://a.test' limits only its credential"),
        (&["*", "+github-read"], "more grants"),
        (&["*", "+apt"], "more grants"),
        (&["*", "https://a.test/mcp tools=read"], "'*' allows calls that 'https://a.test/mcp tools=read' excludes"),
        (&["*.b.test", "https://a.test/mcp tools=read"], "by another name"),
    ];

    for (flags, expected) in cases {
        let notes = warnings(&[], flags);
        assert!(notes.len() == 1 && notes[0].contains(expected), "{notes:?}");
        assert_eq!(warnings(flags, &["c.test"]).concat(), "");
    }
}

#[test]
fn effective_limits_cause_no_warning() {
    assert_eq!(warnings(&["https://a.test/mcp tools=read"], &["POST https://a.test/mcp tools=write"]).concat(), "");
    assert_eq!(warnings(&["a.test"], &["a.test addresses=10.1.0.0/16"]).concat(), "");

    for name in Preset::built_in_names() {
        let grants = Preset::built_in(name).unwrap().grants;
        let app = Workload::from(WorkloadSpec { name: "app".into(), grants, ..WorkloadSpec::default() });
        assert_eq!(rules::limits::warnings(&app, None, &[&app]).concat(), "");
    }
}

#[test]
fn secret_reaches_only_its_hosts_over_tls() {
    let data =
        data(&["*.a.test", "b.a.test", "GET https://c.test/v1/**", "https://d.test", "KEY@b.a.test,c.test,d.test"]);
    for call in ["b.a.test 443 POST /x", "c.test 443 GET /v1/x", "d.test 443 PUT /x"] {
        assert!(decide(&data, call).credential.starts_with("key-") && target(&data, call).intercepts(), "{call}");
    }

    for call in ["other.a.test 443 GET /", "b.a.test 80 GET /"] {
        assert_eq!((decide(&data, call).allow, &*decide(&data, call).credential), (true, ""), "{call}");
    }

    assert!(intercepts(&data, "b.a.test") && !intercepts(&data, "other.a.test"));
    for call in ["c.test 443 GET /v2", "d.test 80 GET /"] {
        assert!(!decide(&data, call).allow, "{call}");
    }
}

#[test]
fn rejects_unusable_secrets() {
    let cases: [(&[&str], &str); 9] = [
        (&["KEY@a.test", "GET https://typo.test/**"], "no --allow names https://a.test"),
        (&["KEY@b.a.test", "GET https://*.a.test/**"], "a wildcard carries no secret"),
        (&["KEY@b.a.test", "*.a.test addresses=10.1.0.0/16"], "a wildcard carries no secret"),
        (&["KEY@cdn.hf.co", "+huggingface"], "a wildcard carries no secret"),
        (&["KEY=hunter2@a.test"], "never the value"),
        (&["KEY@*.a.test"], "without a wildcard"),
        (&["KEYa@a.test", "KEYA@b.test"], "same placeholder"),
        (&["KEY@a.test,header=host"], "framing or routing"),
        (&["KEY@a.test", "https://a.test", "http://a.test:443"], "either HTTP or HTTPS"),
    ];

    for (flags, expected) in cases {
        let error = format!("{:#}", configure(flags).err().unwrap());
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }

    for (flag, expected) in [
        ("NOVA_UNSET@a.test", "export NOVA_UNSET,"),
        ("KEY@a.test,file=/dev/null", "invalid --secret KEY"),
        ("KEY@a.test,file=/dev/zero", "invalid --secret KEY"),
    ] {
        let request = AccessRequest { secret: vec![flag.to_owned()], ..AccessRequest::default() };
        let result = request.configure(&mut WorkloadSpec::default(), &SharedPaths::default(), &|_| {});

        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn grant_has_only_its_own_settings() {
    let data =
        data(&["GET https://b.a.test/x", "GET https://*.a.test/y addresses=10.1.0.0/16", "db.test:6379", "w.test"]);
    let exact = target(&data, "b.a.test 443 GET /x");
    assert!(matches!(exact, EgressTarget::External { addresses, .. } if addresses.is_empty()));
    assert!(matches!(target(&data, "db.test 6379"), EgressTarget::External { sni_optional: true, .. }));
    assert!(matches!(target(&data, "w.test 443"), EgressTarget::External { sni_optional: false, .. }));
}

#[test]
fn later_grant_can_relax_settings() {
    let data =
        data(&["a.test", "a.test:443 sni_optional", "b.test addresses=10.1.0.1", "b.test addresses=10.1.0.1,10.2.0.1"]);
    assert!(matches!(target(&data, "a.test 443"), EgressTarget::External { sni_optional: true, .. }));
    assert!(matches!(target(&data, "b.test 443"), EgressTarget::External { addresses, .. } if addresses.len() == 2));
}

#[test]
fn rule_ids_are_readable_and_unique() {
    let data = data(&["api:5432", "POST https://a.test/v1/chat", "a-b.test:22", "a.b.test:22", "api:5432"]);
    let ids: Vec<&str> = data.targets[&data.full_name("app").unwrap()].keys().map(String::as_str).collect();
    assert_eq!(ids, ["app-to-a-b-test-22", "app-to-a-b-test-22-2", "app-to-a-test-post-v1-chat", "app-to-api-5432"]);
}
