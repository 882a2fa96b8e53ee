//! Secret leak checks. Searches everything that the supervisor writes at trace level for private keys and credentials.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use memchr::memmem;
use nova_testkit::node::svids;
use nova_testkit::{HTTPS_PORT, Node, NodeOptions, wait_until};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;

use crate::credentials::support::{AWS, BEARER, CREDENTIALS, SESSION, get, plan, upstream, write_secret};

const ROTATED: &str = "rotated-value-0be5d1";
const UNUSABLE: &str = "unusable-value-93c7f8";
const ORDER_REQUEST: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\nConnection: close\r\n\r\n";

/// Returns whether `text` contains `secret` in any common encoding.
pub(crate) fn contains_secret(text: &[u8], secret: &[u8]) -> bool {
    encodings(secret).iter().any(|encoding| memmem::find(text, encoding).is_some())
}

/// Returns `secret` raw, escaped, percent-encoded, in hex, as a list of decimal bytes, and in base64 at each alignment.
fn encodings(secret: &[u8]) -> BTreeSet<Vec<u8>> {
    let escaped = |byte: &u8| match byte {
        b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'-' | b'.' | b'_' | b'~' => char::from(*byte).to_string(),
        _ => format!("%{byte:02X}"),
    };

    let numbers = secret.iter().map(u8::to_string).collect::<Vec<_>>();
    let texts = [
        secret.escape_ascii().to_string(),
        secret.iter().map(escaped).collect(),
        hex::encode(secret),
        hex::encode_upper(secret),
        numbers.join(","),
        numbers.join(", "),
    ];

    let mut all: BTreeSet<Vec<u8>> = texts.into_iter().map(String::into_bytes).collect();
    all.insert(secret.to_vec());

    for offset in 0..3 {
        let padded = [vec![0; offset], secret.to_vec()].concat();
        // Skip the characters at both ends, which also encode bits of neighbouring bytes.
        let inner = (offset * 8).div_ceil(6)..padded.len() * 8 / 6;
        for engine in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
            all.insert(engine.encode(&padded).as_bytes()[inner.clone()].to_vec());
        }
    }

    all
}

/// Returns half of each workload's private scalar, chosen so that it does not span a PEM line break.
///
/// As a positive control, asserts that the search finds it in the key file.
fn key_fragments(dir: &Path) -> [Vec<u8>; 3] {
    ["x", "service-a", "b"].map(|workload| {
        let file = fs::read(dir.join(format!("svids/{workload}.t.key"))).unwrap();
        let key = PrivatePkcs8KeyDer::from_pem_slice(&file).unwrap();
        let fragment = key.secret_pkcs8_der()[52..68].to_vec();
        assert!(contains_secret(&file, &fragment), "control: the key should be found in its own PEM file");
        fragment
    })
}

fn core_limit(node: &Node) -> Vec<String> {
    let limits = fs::read_to_string(format!("/proc/{}/limits", node.pid)).unwrap();
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
    core.split_whitespace().map(str::to_owned).collect()
}

/// A file name and its contents.
type NamedContents = (String, Vec<u8>);

/// Reads a file in the supervisor's `/proc` directory.
fn proc_file(node: &Node, name: &str) -> NamedContents {
    let text = fs::read(format!("/proc/{}/{name}", node.pid)).unwrap_or_default();
    assert!(!text.is_empty(), "failed to read /proc/{}/{name}", node.pid);
    (name.to_owned(), text)
}

/// Reads all of the node's files, including logs and stored bundles, except the directories that supply its secrets.
fn read_output_files(dir: &Path) -> Vec<NamedContents> {
    let read = |path: PathBuf| (path.display().to_string(), fs::read(&path).unwrap());
    let texts: Vec<_> = list_files(dir).into_iter().map(read).collect();
    for (name, needle) in [("/stderr", "TRACE"), ("/audit.jsonl", "bearer.test"), ("/store/", "")] {
        let is_match =
            |(path, text): &NamedContents| path.contains(name) && memmem::find(text, needle.as_bytes()).is_some();
        assert!(texts.iter().any(is_match), "{name} should contain {needle}");
    }

    texts
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let (dirs, others): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let is_searched = |dir: &&PathBuf| !dir.ends_with("svids") && !dir.ends_with("secrets");
    let nested = dirs.iter().filter(is_searched).flat_map(|dir| list_files(dir));
    others.into_iter().filter(|path| path.is_file()).chain(nested).collect()
}

#[test]
fn output_contains_no_secret() {
    assert_no_secret_leaks("cmdline");
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/environ)"]
fn environment_contains_no_secret() {
    assert_no_secret_leaks("environ");
}

/// Uses and rotates secrets, then searches for them in every written file and in `/proc/PID/<proc_name>`.
fn assert_no_secret_leaks(proc_name: &str) {
    let prepare = |dir: &Path, ca: &nova_identity::DevCa| {
        (plan().prepare)(dir, ca);
        svids::write_all(dir, ca);
    };
    let identity = svids::IDENTITY_CONFIG.to_owned();
    let node = Node::start_with(NodeOptions { log: "trace", identity, prepare, ..plan() });
    let dir = node.dir.path();
    let upstream = upstream(&node, "bearer");
    let wait_for_injection = |value: &str| {
        wait_until("the credential is injected", || {
            let response = node.send_egress(get("bearer.test", "/v1/x", ""));
            response.status == 200 && contains_secret(upstream.received().concat().as_bytes(), value.as_bytes())
        });
    };
    let mut secrets = key_fragments(dir).to_vec();
    // Uses x's key for egress and service-a's key for ingress.
    assert_eq!(node.send_egress(ORDER_REQUEST).status, 200);
    wait_for_injection(BEARER);

    let x = svids::issue_for(&node.ca, "x");
    let renewed = svids::issue_for(&node.ca, "service-a");
    svids::write_pair(dir, "x", &x);
    svids::write_pair(dir, "service-a", &renewed);
    write_secret(dir, "bearer", ROTATED);
    secrets.extend(key_fragments(dir));
    wait_until("the new SVID is active", || {
        node.connect_mtls(Some(&x), HTTPS_PORT).is_ok_and(|tls| tls.server_certificate() == renewed.chain[0])
    });
    assert_eq!(node.send_egress(ORDER_REQUEST).status, 200);
    wait_for_injection(ROTATED);

    svids::write_file(dir, "b.t.key", svids::issue_for(&node.ca, "b").key_pem().as_bytes());
    write_secret(dir, "bearer", &format!("{UNUSABLE}\r\nX: 1"));
    secrets.extend(key_fragments(dir));
    wait_until("the invalid key and credential are reported", || {
        let warnings = node.warnings();
        warnings.contains("key and certificate do not match") && warnings.contains("credential bearer: ")
    });

    assert_eq!(core_limit(&node), ["0", "0", "bytes"]);
    let proc_contents = proc_file(&node, proc_name);
    node.terminate();
    assert_eq!(node.wait_exit(), Some(0));
    let values = CREDENTIALS.map(|(_, value, _)| value).into_iter().filter(|value| !value.is_empty());
    secrets.extend(values.chain([AWS, SESSION, ROTATED, UNUSABLE]).map(|value| value.as_bytes().to_vec()));
    for (name, text) in read_output_files(dir).into_iter().chain([proc_contents]) {
        for secret in &secrets {
            assert!(!contains_secret(&text, secret), "{} is in {name}", secret.escape_ascii());
        }
    }
}
