//! Keys and credentials are in the supervisor's memory alone: everything that it writes with all logs turned on is searched for them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use memchr::memmem;
use nova_testkit::{HTTPS, Node, Plan, svids, until};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;

use crate::credentials_support::{ALL, AWS, BEARER, SESSION, ask, get, plan, put, upstream};

const ROTATED: &str = "rotated-value-0be5d1";
const UNUSABLE: &str = "unusable-value-93c7f8";
const ORDER: &str =
    "GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\nConnection: close\r\n\r\n";

/// Whether `text` has the secret, however it is written down there.
pub(crate) fn holds(text: &[u8], secret: &[u8]) -> bool {
    spellings(secret).iter().any(|spelling| memmem::find(text, spelling).is_some())
}

/// The bytes; as text that escapes some, as lists of numbers, and in base64, wherever in a longer value they begin.
fn spellings(secret: &[u8]) -> BTreeSet<Vec<u8>> {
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
    for before in 0..3 {
        let whole = [vec![0; before], secret.to_vec()].concat();
        // The characters at both ends have bits of the neighbours too.
        let own = (before * 8).div_ceil(6)..whole.len() * 8 / 6;
        for engine in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
            all.insert(engine.encode(&whole).as_bytes()[own.clone()].to_vec());
        }
    }
    all
}

/// Of the secret number of each workload's key the half that no line of a PEM file ends in. It is in the file, which shows that
/// [`holds`] finds it.
fn keys(dir: &Path) -> [Vec<u8>; 3] {
    ["x", "service-a", "b"].map(|workload| {
        let file = fs::read(dir.join(format!("svids/{workload}.t.key"))).expect("a key");
        let key = PrivatePkcs8KeyDer::from_pem_slice(&file).expect("a key");
        let half = key.secret_pkcs8_der()[52..68].to_vec();
        assert!(holds(&file, &half), "the control");
        half
    })
}

fn core_limit(node: &Node) -> Vec<String> {
    let limits = fs::read_to_string(format!("/proc/{}/limits", node.pid)).expect("readable by all");
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).expect("a limit");
    core.split_whitespace().map(str::to_owned).collect()
}

/// A name, and what is there.
type Text = (String, Vec<u8>);

/// Reads a file in the supervisor's `/proc` directory.
fn proc_file(node: &Node, name: &str) -> Text {
    let text = fs::read(format!("/proc/{}/{name}", node.pid)).unwrap_or_default();
    assert!(!text.is_empty(), "failed to read /proc/{}/{name}", node.pid);
    (name.to_owned(), text)
}

/// All files of a node, logs and the last good bundles among them, but not those that its operator keeps secrets in.
fn written(dir: &Path) -> Vec<Text> {
    let read = |path: PathBuf| (path.display().to_string(), fs::read(&path).expect("readable"));
    let texts: Vec<_> = files(dir).into_iter().map(read).collect();
    for (name, word) in
        [("/stderr", "TRACE"), ("/audit.jsonl", "bearer.test"), ("/opa.jsonl", "bearer.test"), ("/store/", "")]
    {
        let says = |(path, text): &Text| path.contains(name) && memmem::find(text, word.as_bytes()).is_some();
        assert!(texts.iter().any(says), "{name} says {word}");
    }
    texts
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("readable").map(|entry| entry.expect("readable").path());
    let (folders, others): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let is_searched = |folder: &&PathBuf| !folder.ends_with("svids") && !folder.ends_with("secrets");
    let below = folders.iter().filter(is_searched).flat_map(|folder| files(folder));
    others.into_iter().filter(|path| path.is_file()).chain(below).collect()
}

#[test]
fn nothing_that_is_written_has_a_key_or_a_credential_and_there_is_no_core_file() {
    assert_no_secret_leaks("cmdline");
}

#[test]
#[ignore = "root: needs root to read the supervisor's /proc/PID/environ"]
fn environment_contains_no_secret() {
    assert_no_secret_leaks("environ");
}

/// Uses and rotates secrets, then searches for them in every written file and in `/proc/PID/<proc_name>`.
fn assert_no_secret_leaks(proc_name: &str) {
    let both = |dir: &Path, ca: &nova_supervisor::identity::DevCa| {
        (plan().prepare)(dir, ca);
        svids::put_all(dir, ca);
    };
    let identity = svids::IDENTITY.to_owned();
    let node = Node::with(Plan { log: "trace", audit: "opa_file = \"opa.jsonl\"", identity, prepare: both, ..plan() });
    let (dir, upstream) = (node.dir.path(), upstream(&node, "bearer"));
    let goes_out = |value: &str| {
        until("the credential goes out", || {
            let answer = ask(&node, &get("bearer.test", "/v1/x", ""));
            answer.status == 200 && holds(upstream.seen().concat().as_bytes(), value.as_bytes())
        });
    };
    let mut secrets = keys(dir).to_vec();
    // Out with x's key, in with service-a's.
    assert_eq!(ask(&node, ORDER).status, 200);
    goes_out(BEARER);

    let (x, renewed) = (svids::of(&node.ca, "x"), svids::of(&node.ca, "service-a"));
    svids::put(dir, "x", &x);
    svids::put(dir, "service-a", &renewed);
    put(dir, "bearer", ROTATED);
    secrets.extend(keys(dir));
    until("the new SVID is in force", || {
        node.call(Some(&x), HTTPS).is_ok_and(|tls| tls.server_certificate() == renewed.chain[0])
    });
    assert_eq!(ask(&node, ORDER).status, 200);
    goes_out(ROTATED);

    svids::put_file(dir, "b.t.key", svids::of(&node.ca, "b").key_pem().as_bytes());
    put(dir, "bearer", &format!("{UNUSABLE}\r\nX: 1"));
    secrets.extend(keys(dir));
    until("what cannot be used is reported", || {
        let warnings = node.warnings();
        warnings.contains("key and certificate do not match") && warnings.contains("credential bearer: ")
    });

    assert_eq!(core_limit(&node), ["0", "0", "bytes"]);
    let process = proc_file(&node, proc_name);
    node.terminate();
    assert_eq!(node.wait_exit(), Some(0));
    let values = ALL.map(|(_, value, _)| value).into_iter().filter(|value| !value.is_empty());
    secrets.extend(values.chain([AWS, SESSION, ROTATED, UNUSABLE]).map(|value| value.as_bytes().to_vec()));
    for (name, text) in written(dir).into_iter().chain([process]) {
        for secret in &secrets {
            assert!(!holds(&text, secret), "{} is in {name}", secret.escape_ascii());
        }
    }
}
