//! Black-box tests of the `nova-policy` CLI: output formats and exit codes.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::cli_support::{
    assert_error, assert_field, assert_rejected, assert_success, build, data_path, exit_code, fixture, json, run,
    run_line, verify,
};

#[test]
fn verify_reports_rejection_reason() {
    let dir = fixture();
    let dir = dir.path();
    let good = verify(dir, "b.tar.gz", "--scope node-1");
    assert_field(&good, 0, "/accepted", true);

    let serial = json(&good)["serial"].as_u64().unwrap();
    let bundle = std::fs::read(dir.join("b.tar.gz")).unwrap();
    std::fs::write(dir.join("cut.tar.gz"), &bundle[..bundle.len() / 2]).unwrap();

    for (file, extra_args, expected) in [
        ("b.tar.gz", "--scope node-2", "scope_mismatch"),
        ("b.tar.gz", "--scope node-1 --now 9999999999", "expired"),
        ("b.tar.gz", "--scope node-1 --now 2099-01-01T00:00:00Z", "expired"),
        ("b.tar.gz", &format!("--scope node-1 --newer-than {serial}"), "older_serial"),
        ("cut.tar.gz", "--scope node-1", "bad_archive"),
    ] {
        assert_rejected(&verify(dir, file, extra_args), expected);
    }

    let unscoped = verify(dir, "b.tar.gz", "");
    assert_rejected(&unscoped, "scope_mismatch");
    assert!(json(&unscoped)["message"].as_str().unwrap().contains("pass --scope"), "{unscoped:?}");

    // Usage errors and unreadable files exit with 1, unlike a rejected bundle.
    for args in ["bundle verify", "bundle verify nothing.tar.gz --keys keys.json", "nonsense"] {
        let output = run_line(dir, args);
        assert_eq!(exit_code(&output), Some(1), "{output:?}");
    }
}

#[test]
fn decide_and_explain_print_text_and_json() {
    let dir = fixture();
    let dir = dir.path();
    let input = r#"{"direction":"egress","phase":"request","source":"x","dest_host":"service-a.t.nova","dest_port":443,"method":"DELETE","path":"/v1/orders/42"}"#;
    let decided = run(dir, &["decide", "--bundle", "b.tar.gz", "--input", input]);
    assert_rejected(&decided, "l7_mismatch");

    let allowed = run(dir, &["decide", "--bundle", "b.tar.gz", "--input", &input.replace("DELETE", "GET")]);
    assert_field(&allowed, 0, "/rule_id", "x-to-a");

    let newline = run(dir, &["keygen", "-o", "o.pem", "--public", "o.json", "--key-id", "a\nb"]);
    assert!(exit_code(&newline) == Some(1) && !dir.join("o.pem").exists(), "{newline:?}");

    for command in ["decide", "explain"] {
        let pair = ["--pair", "x -> service-a:443 GET /v1/orders/42"];
        let both = run(dir, &[&[command, "--json", "--bundle", "b.tar.gz"][..], &pair].concat());
        assert_eq!(json(&both).as_array().map(Vec::len), Some(2), "one document must cover both ends: {both:?}");
    }

    let explained = run(dir, &["explain", "--bundle", "b.tar.gz", "--input", input]);
    let text = String::from_utf8_lossy(&explained.stdout).into_owned();
    assert_eq!(exit_code(&explained), Some(2));

    for expected in [
        "DENY  reason=l7_mismatch",
        "rule x-to-a (candidate)",
        "FAIL method",
        "expected GET, POST  actual DELETE",
        "ok   path",
    ] {
        assert!(text.contains(expected), "expected {expected:?} in\n{text}");
    }

    let other = input.replace("service-a.t.nova", "b.t.nova");
    let explained = run(dir, &["explain", "--json", "--bundle", "b.tar.gz", "--input", &other]);
    let explanation = json(&explained);
    assert_eq!(explanation["decision"]["reason"], "no_grant");
    assert_eq!(explanation["rules"][0]["tests"][0]["test"], "destination");
    assert_eq!(explanation["rules"][0]["tests"][0]["actual"], "b.t.nova:443");
}

#[test]
fn accepts_any_trust_domain_when_unset() {
    let dir = fixture();
    let dir = dir.path();
    let workloads = std::fs::read_to_string(dir.join("endpoints.yaml")).unwrap();
    std::fs::write(dir.join("endpoints.yaml"), workloads.replace("trust_domain: n\n", "")).unwrap();
    assert_success(&build(dir, "any.tar.gz"));

    let input = r#"{"direction":"ingress","phase":"request","target":"service-a","port":"https","peer":"spiffe://prod.example/t/t/w/x","peer_ca":"spiffe","src_ip":"10.64.3.20","method":"GET","path":"/v1/orders/42"}"#;
    for (bundle, expected) in [("any.tar.gz", Some(0)), ("b.tar.gz", Some(2))] {
        for command in ["decide", "explain"] {
            let output = run(dir, &[command, "--bundle", bundle, "--input", input]);
            assert_eq!(exit_code(&output), expected, "{output:?}");
        }
    }
}

#[test]
fn invalid_rules_fail_lint_and_build() {
    let dir = fixture();
    let dir = dir.path();
    let before = std::fs::read(dir.join("b.tar.gz")).unwrap();
    let rules = std::fs::read_to_string(dir.join("rules.yaml")).unwrap();
    let rules = rules.replace("port: postgres", "port: mysql").replace("/v1/charges", "/v1/ch*");
    std::fs::write(dir.join("rules.yaml"), rules).unwrap();
    let args = ["lint", "--rules", "rules.yaml", "--workloads", "endpoints.yaml"];
    let linted = run(dir, &args);
    let text = String::from_utf8_lossy(&linted.stdout).into_owned();
    assert_eq!(exit_code(&linted), Some(3), "{text}");
    assert!(text.contains("rules.yaml:17:38: rule a-to-stripe: path") && text.contains("rule a-to-db: to:"), "{text}");

    let linted = run(dir, &[&args[..], &["--json"]].concat());
    assert_eq!(json(&linted)["problems"].as_array().map(Vec::len), Some(2));
    assert_eq!(exit_code(&build(dir, "b.tar.gz")), Some(3));
    assert_eq!(std::fs::read(dir.join("b.tar.gz")).unwrap(), before);

    let names: Vec<_> = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(names.len(), 6, "failed build left files behind: {names:?}");
}

#[test]
fn build_omits_too_expensive_rules() {
    let dir = fixture();
    let dir = dir.path();

    let rule = |rule: u32| {
        let paths: Vec<String> = (0..1000).map(|path| format!("'/r{rule}/*/*/p{path}/*'")).collect();
        let pair = "from: {workload: x}, to: {external: a.test, port: 443}";
        format!("- {{id: r{rule}, tenant: t, {pair}, http: {{paths: [{}]}}}}\n", paths.join(", "))
    };

    let rules: Vec<String> = (0..8).map(rule).collect();
    std::fs::write(dir.join("rules.yaml"), rules.concat()).unwrap();
    let built = build(dir, "large.tar.gz");
    assert_success(&built);

    let warnings = String::from_utf8_lossy(&built.stderr);
    assert!(warnings.contains("rule r2: the rules for this source and destination are too expensive"), "{warnings}");
    assert!(!warnings.contains("rule r1:"), "{warnings}");
}

#[test]
fn increments_serial_and_protects_keys() {
    let dir = fixture();
    let dir = dir.path();
    let serial = |dir: &Path| json(&verify(dir, "b.tar.gz", "--scope node-1"))["serial"].as_u64().unwrap();
    let first = serial(dir);
    assert_success(&build(dir, "b.tar.gz"));
    assert!(serial(dir) > first);

    let overwrite = run(dir, &["keygen", "-o", "key.pem", "--public", "keys.json", "--key-id", "k2"]);
    assert_eq!(exit_code(&overwrite), Some(1), "an existing key is not overwritten");

    let second = run_line(dir, "keygen -o k2.pem --public keys.json --key-id k2 --algorithm eddsa");
    assert_success(&second);
    assert_eq!(exit_code(&verify(dir, "b.tar.gz", "--scope node-1")), Some(0), "both keys are valid");

    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(dir.join("key.pem")).unwrap());
    assert_eq!(mode & 0o777, 0o600);

    std::process::Command::new("chmod").args(["644", "key.pem"]).current_dir(dir).status().unwrap();
    assert_error(&build(dir, "b.tar.gz"), "chmod 600");
}

#[test]
fn signs_directory() {
    let dir = fixture();
    let dir = dir.path();
    std::fs::create_dir_all(dir.join("in/nova")).unwrap();
    std::fs::write(dir.join("in/.manifest"), r#"{"revision":"r","roots":["nova"]}"#).unwrap();
    std::fs::write(dir.join("in/data.json"), r#"{"nova":{"a":1.0}}"#).unwrap();
    std::fs::write(dir.join("in/nova/a.rego"), "package nova.a\n").unwrap();
    let signed = run_line(dir, "bundle sign in --scope n --key key.pem --key-id k1 -o s.tar.gz");
    assert_success(&signed);
    // The signature is valid, so verification gets as far as the manifest.
    assert_rejected(&verify(dir, "s.tar.gz", "--scope n"), "no_serial");

    let inspected = run(dir, &["bundle", "inspect", "s.tar.gz"]);
    assert_eq!(json(&inspected)["scope"], "n", "{inspected:?}");
}

#[test]
fn keygen_requires_force_to_replace_key() {
    let dir = fixture();
    let dir = dir.path();
    let before = std::fs::read_to_string(dir.join("keys.json")).unwrap();

    for (args, expected) in [
        ("keygen -o other.pem --public keys.json --key-id k1", "would become unverifiable"),
        ("keygen -o key.pem --public keys.json --key-id k2", "would become unverifiable"),
        ("keygen -o both.pem --public both.pem --key-id k2", "cannot hold both keys"),
        ("keygen -o both.pem --public ./both.pem --key-id k2", "cannot hold both keys"),
        ("keygen -o other.pem --public more.json --key-id=", "--key-id k1"),
        ("keygen -o other.pem --public more.json --key-id=k1\u{e9}", "--key-id k1"),
    ] {
        assert_error(&run_line(dir, args), expected);
        assert!(!dir.join("other.pem").exists() && !dir.join("both.pem").exists(), "{args}");
    }

    assert_eq!(std::fs::read_to_string(dir.join("keys.json")).unwrap(), before);
    assert_success(&run_line(dir, "keygen -o other.pem --public keys.json --key-id k1 --force"));
}

#[test]
fn build_validates_node_and_serial() {
    let dir = fixture();
    let dir = dir.path();
    let build = |node: &str, extra_args: &str| {
        let args = format!(
            "bundle build --rules rules.yaml --workloads endpoints.yaml --key key.pem --key-id k1 -o n.tar.gz --node={node}{extra_args}"
        );
        run_line(dir, &args)
    };

    for (node, extra_args, expected) in [
        ("", "", "the supervisor's node.id"),
        ("Node_1", "", "the supervisor's node.id"),
        ("node-1", " --serial 18446744073709551615", "exceeds the maximum"),
    ] {
        assert_error(&build(node, extra_args), expected);
        assert!(!dir.join("n.tar.gz").exists());
    }

    let misspelt = build("nod-1", "");
    assert_eq!(exit_code(&misspelt), Some(0), "a node may have no workloads");
    assert!(String::from_utf8_lossy(&misspelt.stderr).contains("no workloads on node nod-1"), "{misspelt:?}");
    assert!(build("node-1", "").stderr.is_empty());
}

#[test]
fn verify_matches_test_vectors() {
    let vectors = data_path("opa-bundle-vectors");
    let dir = tempfile::tempdir().unwrap();
    let cases = std::fs::read_to_string(vectors.join("cases.json")).unwrap();
    let cases: Vec<Value> = serde_json::from_str(&cases).unwrap();
    assert!(cases.len() > 25, "{}", cases.len());

    for case in &cases {
        let field = |name: &str| case[name].as_str().unwrap_or_else(|| panic!("{name}: {case}"));
        std::fs::write(dir.path().join("keys.json"), case["keys"].to_string()).unwrap();
        let file = vectors.join(field("bundle")).display().to_string();
        let keys = ["--keys", "keys.json", "--key-id", field("keyid")];
        let claims = ["--scope", field("scope"), "--now", "1800000000"];
        let output = run(dir.path(), &[&["bundle", "verify", &file][..], &keys, &claims].concat());
        let report = json(&output);
        assert_field(&output, 2, "/accepted", false);

        // None of these bundles is meant for nova, so a valid one fails only at the manifest's metadata.
        assert_eq!(report["reason"] == "no_serial", case["recommended_accept"] == true, "{file}: {output:?}");
    }
}

#[test]
fn eval_reads_argument_file_or_stdin() {
    let dir = fixture();
    let dir = dir.path();
    let input =
        r#"{"direction":"egress","phase":"opaque","source":"service-a","dest_host":"db.t.nova","dest_port":5432}"#;
    std::fs::write(dir.join("input.json"), input).unwrap();

    for input_arg in [input, "input.json"] {
        let output = run(dir, &["decide", "--bundle", "b.tar.gz", "--input", input_arg]);
        assert_field(&output, 0, "/rule_id", "a-to-db");
    }

    let mut child = Command::new(env!("CARGO_BIN_EXE_nova-policy"))
        .current_dir(dir)
        .args(["decide", "--bundle", "b.tar.gz", "--input", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let denied_input = input.replace("db.t.nova", "elsewhere.t.nova");
    child.stdin.take().unwrap().write_all(denied_input.as_bytes()).unwrap();
    assert_rejected(&child.wait_with_output().unwrap(), "no_grant");

    for bad in ["{}", "nothing.json", r#"{"direction":"sideways"}"#] {
        let output = run(dir, &["decide", "--bundle", "b.tar.gz", "--input", bad]);
        assert_eq!(exit_code(&output), Some(1), "{bad}: {output:?}");
    }
}

#[test]
fn path_prints_canonical_form_or_reason() {
    let dir = tempfile::tempdir().unwrap();
    for (target, expected) in [
        ("/", Ok("/")),
        ("/v1/%6frders?x=1", Ok("/v1/orders?x=1")),
        ("/a%c3%a9", Ok("/a%C3%A9")),
        ("", Err("not_origin_form")),
        ("*", Err("not_origin_form")),
        ("/v1/orders/%2e%2e/admin", Err("dot_segment")),
        ("/a%2fb", Ok("/a%2Fb")),
        ("/a%5cb", Err("escaped_separator")),
        ("/a%2f..", Err("dot_segment")),
        ("/a%252f", Err("double_escape")),
        ("/a%2f/b", Err("empty_segment")),
        ("/a//b%253a", Ok("/a//b%253a")),
        ("/a|b/./c", Ok("/a%7Cb/c")),
        ("/a b", Err("forbidden_byte")),
        ("/a?b=1&_method=TRACE", Err("method_override")),
    ] {
        let output = run(dir.path(), &["path", target]);
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        match expected {
            Ok(path) => assert_eq!((exit_code(&output), text.as_str()), (Some(0), path), "{target}"),
            Err(reason) => assert_rejected(&output, reason),
        }
    }
}
