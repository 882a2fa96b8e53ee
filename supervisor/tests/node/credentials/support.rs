//! Fixtures for the credential tests: a node with one credential of each form and an upstream for each.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nova_testkit::upstream::tls::{TlsServer, TlsUpstream};
use nova_testkit::{HttpResponse, Node, NodeOptions, Upstream, has_fields};
use serde_json::{Value, json};

/// Secret values are unique across the test suite, so any occurrence indicates a leak.
pub(crate) const BEARER: &str = "bearer-value-7f3a9c";
pub(crate) const HEADER: &str = "header-value-51bd02";
pub(crate) const BASIC: &str = "robot:basic-value-88e1aa";
pub(crate) const QUERY: &str = "query-value-c0ffee&=";
pub(crate) const AWS: &str = "aws-value-wJalrXUtnFEMI-41";
pub(crate) const SESSION: &str = "session-value-99ab17";
pub(crate) const PLACEHOLDER_SECRET: &str = "filled-\"value\"-2b6d90";

/// Name, file contents and rule form of each credential.
pub(crate) const CREDENTIALS: [(&str, &str, &str); 7] = [
    ("bearer", BEARER, "form: bearer"),
    ("header", HEADER, "form: header, header: x-api-key"),
    ("basic", BASIC, "form: basic"),
    ("query", QUERY, "form: query, parameter: key"),
    ("aws", "", "form: sigv4, region: eu-west-1, service: s3"),
    ("db", "", "form: sigv4, region: eu-west-1, service: dynamodb"),
    ("filled", PLACEHOLDER_SECRET, "form: placeholder, header: authorization, parameter: key, body: [json]"),
];

/// Returns the address of `<name>.test`. Addresses are assigned from `NET.81` upwards.
pub(crate) fn address(node: &Node, name: &str) -> String {
    let octet = match name {
        "echo" => 91,
        "audit" => 92,
        _ => CREDENTIALS.iter().zip(81..).find(|((known, ..), _)| *known == name).unwrap().1,
    };
    node.addr(octet, 9443)
}

/// Returns rules for all credentials, followed by `extra_rules`.
///
/// `echo.test` is allowed without a credential, and the rule for `audit.test` is audit-only.
pub(crate) fn rules(extra_rules: &str) -> String {
    let mut text = "external_cas: [{name: web-ca, pem_file: web-ca.pem}]\ncredentials:\n".to_owned();
    for (name, _, form) in CREDENTIALS {
        text += &format!("- {{name: {name}, {form}, hosts: [{name}.test], owner: security}}\n");
    }

    text += "rules:\n";
    let to = |host: &str| format!("to: {{external: {host}, port: 9443, ca: web-ca, addresses: [NET.0/24]}}");
    for (name, ..) in CREDENTIALS {
        let http = "http: {methods: [GET, POST, PUT], paths: ['/v1/**']}";
        let to = to(&format!("{name}.test"));
        text += &format!("- {{id: to-{name}, tenant: t, from: {{workload: x}}, {to}, {http}, credential: {name}}}\n");
    }

    let http = "http: {methods: [GET, POST], paths: ['/**']}";
    text += &format!("- {{id: to-echo, tenant: t, from: {{workload: x}}, {}, {http}}}\n", to("echo.test"));

    text += &format!(
        "- {{id: to-audit, tenant: t, from: {{workload: x}}, {}, http: {{methods: [PUT]}}, audit: true}}\n",
        to("audit.test")
    );

    text += "- {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET]}}\n";
    text + extra_rules
}

/// Returns a node configuration in which workload x may use every credential.
pub(crate) fn plan() -> NodeOptions {
    let mut hosts: Vec<(String, String)> =
        CREDENTIALS.iter().zip(81..).map(|((name, ..), n)| (format!("{name}.test"), format!("NET.{n}"))).collect();
    hosts.extend([("echo.test".to_owned(), "NET.91".to_owned()), ("audit.test".to_owned(), "NET.92".to_owned())]);

    let dependency = json!({"host": "bearer.test", "port": 9443, "guest_ip": "127.0.1.3"});
    let overrides =
        json!({"credentials": CREDENTIALS.map(|(name, ..)| name), "dependencies": {"bearer.test": dependency}});
    NodeOptions {
        rules: rules(""),
        hosts,
        sections: "[credentials]\ndir = \"secrets\"\n".to_owned(),
        prepare: |dir, _| {
            fs::create_dir(dir.join("secrets")).unwrap();
            for (name, value, _) in CREDENTIALS {
                if !value.is_empty() {
                    write_secret(dir, name, value);
                }
            }

            let keys = format!("{{\"access_key_id\": \"AKIDEXAMPLE\", \"secret_access_key\": \"{AWS}\"}}");
            write_secret(dir, "aws", &keys);
            write_secret(dir, "db", &keys.replace('}', &format!(", \"session_token\": \"{SESSION}\"}}")));
        },
        ..NodeOptions::default().edit_endpoint("x", overrides)
    }
}

/// Atomically writes a secret file.
pub(crate) fn write_secret(dir: &Path, name: &str, value: &str) {
    let temp_file = dir.join("secrets/.new");
    let file = dir.join("secrets").join(name);
    fs::write(&temp_file, value).unwrap();
    fs::set_permissions(&temp_file, fs::Permissions::from_mode(0o400)).unwrap();
    fs::rename(temp_file, file).unwrap();
}

/// Starts the HTTPS upstream for a credential, with a valid certificate.
pub(crate) fn upstream(node: &Node, name: &str) -> Upstream {
    Upstream::https(&address(node, name), &node.web_cert(&format!("{name}.test")))
}

/// Like [`upstream`], but passes each connection to `serve`.
pub(crate) fn scripted_upstream(
    node: &Node,
    name: &str,
    serve: impl Fn(TlsServer) + Send + Sync + 'static,
) -> TlsUpstream {
    let config = node.web_tls_config(&format!("{name}.test"), &[]);
    TlsUpstream::start(&address(node, name), config, move |_, tls| serve(tls))
}

pub(crate) fn get(host: &str, target: &str, headers: &str) -> String {
    format!("GET http://{host}:9443{target} HTTP/1.1\r\nHost: {host}:9443\r\n{headers}\r\n")
}

pub(crate) fn post(host: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST http://{host}:9443/v1/x HTTP/1.1\r\nHost: {host}:9443\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    )
}

pub(crate) fn is_egress_request(record: &Value) -> bool {
    has_fields(record, &[("direction", "egress"), ("kind", "request")])
}

/// Renders a denial response without the parts that vary between requests.
pub(crate) fn normalize_denial(response: &HttpResponse, request_text: &str) -> String {
    // Content-Length varies because the body echoes the request.
    let is_variable =
        |line: &str| ["date:", "content-length:"].iter().any(|name| line.to_ascii_lowercase().starts_with(name));
    let head: String = response.head.lines().filter(|line| !is_variable(line)).collect();
    format!("{head}{}", response.text()).replace(&response.decision_id(), "ID").replace(request_text, "CALL")
}
