//! Runs the published OPA bundle test vectors: each bundle must get the recommended verdict, and each hash vector must
//! either match or be rejected.

use std::collections::BTreeMap;

use aws_lc_rs::digest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_bundle::canonical::Json;
use nova_bundle::{VerifyKeys, VerifyOptions};
use nova_engine::verify;
use serde::Deserialize;

use crate::cli_support::data_path;

#[derive(Deserialize)]
struct Case {
    name: String,
    bundle: String,
    keys: serde_json::Value,
    keyid: String,
    scope: String,
    recommended_accept: bool,
}

#[derive(Deserialize)]
struct HashVector {
    path: String,
    content_b64: String,
    alg: String,
    hash: String,
    note: String,
}

fn read_json<T: serde::de::DeserializeOwned>(name: &str) -> T {
    let text = std::fs::read_to_string(data_path("opa-bundle-vectors").join(name)).expect(name);
    serde_json::from_str(&text).expect(name)
}

#[test]
fn matches_recommended_verdicts() {
    let reasons = BTreeMap::from([
        ("valid-hs256", "key_algorithm"),
        ("scope-missing", "scope_mismatch"),
        ("expired-exp", "expired"),
        ("wrong-key", "bad_signature"),
        ("unknown-kid", "unknown_key"),
        ("unsigned-keyid-configured", "unsigned"),
        ("empty-signatures", "bad_signatures_file"),
        ("two-signatures", "bad_signatures_file"),
        ("tampered-data", "digest_mismatch"),
        ("tampered-rego", "digest_mismatch"),
        ("tampered-manifest-revision", "digest_mismatch"),
        ("extra-file", "unlisted_file"),
        ("missing-file", "missing_file"),
        ("duplicate-entry-same", "duplicate_entry"),
        ("data-outside-roots", "outside_roots"),
        ("module-outside-roots", "outside_roots"),
        ("snapshot-plus-patch-unsigned", "delta_bundle"),
        ("alg-none", "bad_token"),
        ("md5-file-hash", "hash_algorithm"),
        ("missing-file-alg", "hash_algorithm"),
        ("rego-v0", "rego_version"),
        ("signed-but-syntax-error", "bad_module"),
        ("truncated", "bad_archive"),
    ]);

    let cases: Vec<Case> = read_json("cases.json");
    assert_eq!(cases.len(), 30);

    for case in cases {
        let bytes = std::fs::read(data_path("opa-bundle-vectors").join(&case.bundle)).expect(&case.bundle);
        let keys = VerifyKeys::from_json(&case.keys.to_string()).unwrap();
        let key_id = Some(case.keyid.as_str()).filter(|id| !id.is_empty());
        let scope = &case.scope;
        let now = 1_800_000_000;
        let options = VerifyOptions { keys: &keys, key_id, scope, now, stale_grace: 0, newer_than: None };
        let result = verify(&bytes, &options);
        assert_eq!(result.is_ok(), case.recommended_accept, "{}: {:?}", case.name, result.err());

        let reason = result.map_err(|error| error.reason()).err();
        if let Some(reason) = reason {
            assert_eq!(Some(&reason), reasons.get(case.name.as_str()), "{}", case.name);
        }
    }
}

#[test]
fn file_hashes_match_opa() {
    let vectors: Vec<HashVector> = read_json("hash-vectors.json");
    let mut compared = 0;
    for vector in vectors.iter().filter(|vector| vector.alg == "SHA-256") {
        let content = STANDARD.decode(&vector.content_b64).unwrap();
        let file_name = vector.path.rsplit('/').next().unwrap_or_default();
        let bytes = match file_name {
            // YAML data files are rejected regardless of their hash.
            "data.yaml" => continue,
            "data.json" | ".manifest" => match Json::parse(&content) {
                Ok(json) => json.to_canonical().into_bytes(),
                Err(_) => {
                    assert!(vector.hash.is_empty() || vector.note.contains("YAML"), "{}", vector.note);
                    continue;
                }
            },
            _ => content,
        };
        assert_eq!(hex::encode(digest::digest(&digest::SHA256, &bytes)), vector.hash, "{}", vector.note);
        compared += 1;
    }

    assert!(compared >= 20, "only {compared} vectors compared");
}
