//! Cases that the published test vectors do not cover: rollback, expiry, duplicate members, and key and algorithm
//! confusion.

use std::collections::BTreeMap;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use nova_bundle::*;
use nova_engine::verify;

use crate::testing::{NOW, Signer};

fn signer() -> Signer {
    Signer::new("k1", &KeyPair::eddsa().unwrap())
}

fn files(manifest: &str) -> BTreeMap<String, Vec<u8>> {
    BTreeMap::from([
        (".manifest".to_owned(), manifest.as_bytes().to_vec()),
        ("data.json".to_owned(), b"{\"nova\":{\"u\":\"\\u2028\",\"n\":1.0}}".to_vec()),
        ("nova/authz.rego".to_owned(), b"package nova.authz\n\ndefault allow := false\n".to_vec()),
    ])
}

const MANIFEST: &str = r#"{"revision":"r","roots":["nova"],"metadata":{"serial":7,"expires":1800000100}}"#;

fn claims<'a>() -> Claims<'a> {
    Claims { key_id: "k1", scope: "node-1", issued_at: NOW, expires: None }
}

fn options(keys: &VerifyKeys) -> VerifyOptions<'_> {
    VerifyOptions { keys, key_id: Some("k1"), scope: "node-1", now: NOW, stale_grace: 0, newer_than: None }
}

fn reason(bundle: &[u8], options: &VerifyOptions<'_>) -> &'static str {
    verify(bundle, options).map_or_else(|error| error.reason(), |_| "accepted")
}

fn rs256() -> KeyPair {
    let pair = aws_lc_rs::rsa::KeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
    let private = AsDer::<Pkcs8V1Der<'_>>::as_der(&pair).unwrap();
    let public = AsDer::<PublicKeyX509Der<'_>>::as_der(aws_lc_rs::signature::KeyPair::public_key(&pair)).unwrap();
    KeyPair::from_der("RS256", private.as_ref(), public.as_ref())
}

#[test]
fn verifies_only_with_matching_key() {
    let pairs = [KeyPair::es256().unwrap(), KeyPair::eddsa().unwrap(), rs256()];
    for pair in &pairs {
        let signer = Signer::new("k1", pair);
        let bundle = build(&files(MANIFEST), &signer.key, &claims()).unwrap();
        let verified = verify(&bundle, &options(&signer.keys)).expect(pair.algorithm);
        assert_eq!((verified.manifest().serial(), verified.expires()), (Some(7), Some(1_800_000_100)));
        assert_eq!(verified.data_json(), "{\"nova\":{\"n\":1.0,\"u\":\"\\u2028\"}}");

        for other in &pairs {
            // A different key type under the same ID. The algorithm must come from the key, not the token.
            let mut keys = VerifyKeys::default();
            keys.insert("k1", other.algorithm, &other.public_pem);
            let same = other.algorithm == pair.algorithm;
            assert_eq!(reason(&bundle, &options(&keys)) == "accepted", same, "{} {}", pair.algorithm, other.algorithm);

            keys.insert("k1", "HS256", &pair.public_pem);
            assert_eq!(reason(&bundle, &options(&keys)), "key_algorithm");

            keys.insert("k1", "none", "");
            assert_eq!(reason(&bundle, &options(&keys)), "key_algorithm");
        }
    }
}

#[test]
fn rejects_expired_older_or_misscoped() {
    let signer = signer();
    let bundle = build(&files(MANIFEST), &signer.key, &claims()).unwrap();
    let base = options(&signer.keys);

    for (options, expected) in [
        (VerifyOptions { now: NOW + 99, ..base.clone() }, "accepted"),
        (VerifyOptions { now: NOW + 100, ..base.clone() }, "expired"),
        (VerifyOptions { now: NOW + 100, stale_grace: 10, ..base.clone() }, "accepted"),
        (VerifyOptions { now: NOW + 110, stale_grace: 10, ..base.clone() }, "expired"),
        (VerifyOptions { newer_than: Some(6), ..base.clone() }, "accepted"),
        (VerifyOptions { newer_than: Some(7), ..base.clone() }, "older_serial"),
        (VerifyOptions { newer_than: Some(8), ..base.clone() }, "older_serial"),
        (VerifyOptions { scope: "node-2", ..base.clone() }, "scope_mismatch"),
        (VerifyOptions { scope: "", ..base.clone() }, "scope_mismatch"),
        (VerifyOptions { key_id: Some("k2"), ..base.clone() }, "unknown_key"),
        (VerifyOptions { key_id: None, ..base.clone() }, "accepted"),
    ] {
        assert_eq!(reason(&bundle, &options), expected, "{options:?}");
    }

    let token_first = Claims { expires: Some(NOW + 5), ..claims() };
    let bundle = build(&files(MANIFEST), &signer.key, &token_first).unwrap();
    assert_eq!(reason(&bundle, &VerifyOptions { now: NOW + 5, ..base.clone() }), "expired");

    let no_serial = build(&files(r#"{"roots":["nova"]}"#), &signer.key, &claims()).unwrap();
    assert_eq!(reason(&no_serial, &base), "accepted");
    assert_eq!(reason(&no_serial, &VerifyOptions { newer_than: Some(0), ..base }), "older_serial");
}

#[test]
fn rejects_ambiguous_files() {
    let signer = signer();
    let base = options(&signer.keys);
    for (name, content, expected) in [
        ("patch.json", "{\"data\":[]}", "delta_bundle"),
        ("nova/patch.json", "{\"data\":[]}", "delta_bundle"),
        ("nova/.signatures.json", "{}", "bad_signatures_file"),
        ("xsignatures.json", "{}", "bad_signatures_file"),
        ("nova/.manifest", "{}", "bad_manifest"),
        ("nova/data.yaml", "a: 1", "unsupported_file"),
        ("nova/data.yml", "a: 1", "unsupported_file"),
        ("nova/data.json", "{\"u\":1}", "data_conflict"),
        ("nova/deep/data.json", "{\"a\":1}", "accepted"),
        ("nova/deep/data.json", "[1]", "accepted"),
        ("other/data.json", "{\"a\":1}", "outside_roots"),
        ("notes.txt", "hello", "accepted"),
        ("policy.wasm", "\0asm", "accepted"),
    ] {
        let mut entries = files(MANIFEST);
        entries.insert(name.to_owned(), content.as_bytes().to_vec());
        let bundle = build(&entries, &signer.key, &claims()).expect(name);
        assert_eq!(reason(&bundle, &base), expected, "{name}");
    }

    for content in ["{\"nova\":{},\"nova\":{}}", "{\"nova\":{}} {}", "nova: {}"] {
        let mut entries = files(MANIFEST);
        entries.insert("data.json".to_owned(), content.as_bytes().to_vec());
        assert!(matches!(build(&entries, &signer.key, &claims()), Err(SignError::Json(..))), "{content}");
    }
}

#[test]
fn detects_bit_flips_and_truncation() {
    let signer = signer();
    let bundle = build(&files(MANIFEST), &signer.key, &claims()).unwrap();

    let base = options(&signer.keys);
    let original = verify(&bundle, &base).unwrap();
    for index in 0..bundle.len() {
        let mut changed = bundle.clone();
        changed[index] ^= 1;

        // Some gzip header fields do not affect the contents. Anything that still verifies must be identical.
        if let Ok(reverified) = verify(&changed, &base) {
            assert_eq!(reverified.data_json(), original.data_json(), "byte {index}");
            assert_eq!(reverified.manifest(), original.manifest(), "byte {index}");
            assert_eq!(reverified.modules(), original.modules(), "byte {index}");
        }

        assert!(verify(&bundle[..index], &base).is_err(), "truncated at {index}");
    }
}

#[test]
fn build_rejects_oversized_bundle() {
    let signer = signer();
    let mut entries = files(MANIFEST);
    entries.insert("nova/large.bin".to_owned(), vec![0; MAX_UNPACKED - 64 * 1024]);
    let bundle = build(&entries, &signer.key, &claims()).unwrap();
    assert_eq!(reason(&bundle, &options(&signer.keys)), "accepted");

    entries.insert("nova/large.bin".to_owned(), vec![0; MAX_UNPACKED]);
    assert!(matches!(build(&entries, &signer.key, &claims()), Err(SignError::TooLarge(_))));

    let mut many = files(MANIFEST);
    many.extend((0..MAX_ENTRIES).map(|index| (format!("nova/{index}.txt"), Vec::new())));
    assert!(matches!(build(&many, &signer.key, &claims()), Err(SignError::TooLarge(_))));
}

/// Signs a bundle that contains a hostile file and loads it as a node would.
fn load_hostile(name: &str, content: &str) -> Result<nova_engine::engine::Policy, &'static str> {
    let signer = signer();
    let mut entries = files(r#"{"revision":"r","roots":["nova","x"],"metadata":{"serial":7,"expires":1800000100}}"#);
    let data = nova_engine::data::NodeData { schema: nova_engine::data::SCHEMA, ..Default::default() };
    entries.insert("data.json".to_owned(), serde_json::json!({ "nova": data }).to_string().into_bytes());
    entries.insert("nova/authz.rego".to_owned(), nova_engine::REGO.as_bytes().to_vec());
    entries.insert(name.to_owned(), content.as_bytes().to_vec());
    let bundle = build(&entries, &signer.key, &claims()).map_err(|_| "unsigned")?;
    let verified = verify(&bundle, &options(&signer.keys)).map_err(|error| error.reason())?;
    nova_engine::engine::Policy::load(verified).map_err(|error| error.reason())
}

#[test]
fn bounds_stack_and_time_when_loading() {
    let rego = |text: String| ("nova/a.rego", format!("package nova.a\n\nimport rego.v1\n\n{text}\n"));
    // These would overflow the stack or never finish parsing, so they must be rejected.
    for (name, content) in [
        rego(format!("x := {}1{}", "[".repeat(30), "]".repeat(30))),
        rego(format!("x := {}1{}", "{[".repeat(12), "]}".repeat(12))),
        rego(format!("x := {}1", "-".repeat(1_000))),
        rego(format!("x := 1{}", "+\n1".repeat(15_000))),
        rego(format!("x := {{1}}{}", "|\n{1}".repeat(15_000))),
        rego(format!("x := a{}", "[\n0]".repeat(15_000))),
        rego(format!("x if {{ 1{} }}", "==\n1".repeat(15_000))),
        ("x/data.json", format!("{{\"a\":{}{}}}", "[".repeat(70), "]".repeat(70))),
    ] {
        let result = load_hostile(name, &content).map(|_| ());
        assert!(matches!(result, Err("bad_module" | "unsigned")), "{result:?} {}", &content[..60]);
    }

    // The engine must cope with anything within the limits, and with numbers of any size.
    for (name, content) in [
        rego(format!("x := {}1{}", "[".repeat(15), "]".repeat(15))),
        rego(format!("x := 1{}", " + 1".repeat(60))),
        rego(format!("x := -{}1", " -".repeat(7))),
        rego(format!("x := {{1}}{}", " | {1}".repeat(30))),
        rego(format!("x := a{}", "\n[0]".repeat(15_000))),
        rego("x := 1 if { true } else := 2 if { false }\n".repeat(500)),
        ("x/data.json", format!("{{\"a\":1{}}}", "0".repeat(100_000))),
        ("x/data.json", "{\"a\":1e999999999}".to_owned()),
        ("x/data.json", "{\"a\":1e-999999999}".to_owned()),
        ("x/data.json", format!("{{\"a\":{}{}}}", "[".repeat(60), "]".repeat(60))),
    ] {
        let started = std::time::Instant::now();
        // Only termination matters; the engine may still reject the number or name.
        drop(load_hostile(name, &content));
        assert!(started.elapsed() < std::time::Duration::from_secs(60), "{name} {}", &content[..content.len().min(60)]);
    }

    assert!(load_hostile("x/data.json", "{\"a\":1}").is_ok(), "the fixture itself must load");
}
