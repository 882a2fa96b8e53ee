//! Bundle interoperability: the real OPA verifies, runs and inspects our bundles, and we verify and run the bundles it
//! builds.

use std::collections::BTreeMap;
use std::path::Path;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use nova_bundle::{KeyPair, VerifyKeys, VerifyOptions};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::verify;
use nova_policy::publish::{EngineKind, PublishOptions, build_bundle};

use super::fixtures::{NOW, REGO, Signer, connect, node_data, unpack, verify_options};
use super::process::client::RemoteEngine;
use super::process::{self, OpaServer};

const SCOPE: &str = "node-1";

fn rs256() -> KeyPair {
    let pair = aws_lc_rs::rsa::KeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
    let private = AsDer::<Pkcs8V1Der<'_>>::as_der(&pair).unwrap();
    let public = AsDer::<PublicKeyX509Der<'_>>::as_der(aws_lc_rs::signature::KeyPair::public_key(&pair)).unwrap();
    KeyPair::from_der("RS256", private.as_ref(), public.as_ref())
}

fn key_pairs() -> [KeyPair; 3] {
    [KeyPair::es256().unwrap(), rs256(), KeyPair::eddsa().unwrap()]
}

/// Returns the OPA flags that enable signature verification.
fn verification_flags<'a>(pair: &'a KeyPair, scope: &'a str) -> Vec<&'a str> {
    let key = ["--verification-key", "public.pem", "--verification-key-id", "k"];
    [key, ["--signing-alg", pair.algorithm, "--scope", scope]].concat()
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn opa_verifies_and_runs_our_bundles() {
    let program = process::find_opa();
    let data = node_data();
    for pair in key_pairs() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let signer = Signer::from_key_pair(&pair, "k");
        let bundle = signer.bundle(&data, EngineKind::Rego);
        std::fs::write(root.join("public.pem"), &pair.public_pem).unwrap();
        std::fs::write(root.join("ours.tar.gz"), &bundle).unwrap();
        std::fs::write(root.join("wasm.tar.gz"), signer.bundle(&data, EngineKind::Wasm)).unwrap();
        std::fs::write(root.join("changed.tar.gz"), tamper(&bundle)).unwrap();

        let opa_verify = |file: &str, scope: &str| {
            let mut arguments = vec!["build", "-b", file, "-o", "out.tar.gz"];
            arguments.extend(verification_flags(&pair, scope));
            process::run(&program, root, &arguments)
        };

        opa_verify("ours.tar.gz", SCOPE).expect(pair.algorithm);
        opa_verify("wasm.tar.gz", SCOPE).expect(pair.algorithm);
        assert!(opa_verify("ours.tar.gz", "node-2").is_err_and(|error| error.contains("scope")), "{}", pair.algorithm);
        assert!(opa_verify("changed.tar.gz", SCOPE).is_err_and(|error| error.contains("digest")), "{}", pair.algorithm);

        let mut arguments = vec!["-b", "ours.tar.gz"];
        arguments.extend(verification_flags(&pair, SCOPE));
        let server = OpaServer::start(&program, root, &arguments).unwrap();
        let policy = signer.policy(&data, EngineKind::Rego);
        let vectors = policy.with_engine(RemoteEngine::new(&server.socket)).self_test().unwrap();
        assert!(vectors > 40, "{vectors}");

        arguments[1] = "changed.tar.gz";
        drop(server);
        assert!(OpaServer::start(&program, root, &arguments).is_none(), "{}", pair.algorithm);
    }
}

/// Returns `bundle` with one byte appended to a signed file.
fn tamper(bundle: &[u8]) -> Vec<u8> {
    let mut files = unpack(bundle);
    files.get_mut("nova/authz.rego").unwrap().push(b'\n');
    pack(&files)
}

fn pack(files: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut builder = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
    for (name, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o644);
        header.set_size(content.len().try_into().unwrap());
        builder.append_data(&mut header, name, &content[..]).unwrap();
    }

    builder.into_inner().unwrap().finish().unwrap()
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn opa_inspects_our_bundles() {
    let program = process::find_opa();
    let dir = tempfile::tempdir().unwrap();
    for (engine_kind, wasm) in [(EngineKind::Rego, false), (EngineKind::Wasm, true)] {
        let bundle = Signer::new().bundle(&node_data(), engine_kind);
        std::fs::write(dir.path().join("ours.tar.gz"), bundle).unwrap();
        let text = process::run(&program, dir.path(), &["inspect", "ours.tar.gz", "-f", "json"]).unwrap();
        let report: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(report["manifest"]["revision"], "node-1@1");
        assert_eq!(report["manifest"]["roots"], serde_json::json!(["nova"]));
        assert_eq!(report["namespaces"]["data.nova.authz"][0], "nova/authz.rego");

        let module = &report["manifest"]["wasm"][0];
        assert_eq!(*module == serde_json::json!({"entrypoint": "nova/authz/decision", "module": "policy.wasm"}), wasm);
    }
}

/// Writes the source directory that `opa build` and `opa sign` take as input.
fn write_source_dir(root: &Path, pair: &KeyPair) {
    let nova = root.join("source/nova");
    std::fs::create_dir_all(&nova).unwrap();
    let manifest = serde_json::json!({"revision": "theirs", "roots": ["nova"], "rego_version": 1, "metadata": {"serial": 7, "expires": NOW + 60}});
    std::fs::write(root.join("source/.manifest"), manifest.to_string()).unwrap();
    let data = serde_json::json!({ "nova": node_data() });
    std::fs::write(root.join("source/data.json"), data.to_string()).unwrap();
    std::fs::copy(REGO, nova.join("authz.rego")).unwrap();
    std::fs::write(root.join("private.pem"), &pair.private_pem).unwrap();
    std::fs::write(root.join("claims.json"), r#"{"keyid": "k", "scope": "node-1", "iss": "test"}"#).unwrap();
}

fn assert_decisions(policy: &Policy) {
    let is_allowed = |host: &str| Evaluator::new().decide(policy, &connect("x", host)).allow;
    assert!(is_allowed("service-a.t.nova") && !is_allowed("service-b.t.nova"));
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn loads_bundles_signed_by_opa() {
    let program = process::find_opa();
    for pair in key_pairs() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write_source_dir(root, &pair);
        let signer = Signer::from_key_pair(&pair, "k");

        let signing =
            ["--signing-key", "../private.pem", "--signing-alg", pair.algorithm, "--claims-file", "../claims.json"];
        let source = root.join("source");
        let run = |command: &[&str]| {
            let arguments: Vec<&str> = command.iter().chain(&signing).copied().collect();
            process::run(&program, &source, &arguments).unwrap_or_else(|error| panic!("{}: {error}", pair.algorithm));
        };

        run(&["build", "-b", ".", "-o", "../rego.tar.gz"]);
        run(&["build", "-b", ".", "-t", "wasm", "-e", "nova/authz/decision", "-o", "../wasm.tar.gz"]);

        for (file, engine) in [("rego.tar.gz", "regorus"), ("wasm.tar.gz", "opa-wasm")] {
            let bundle = std::fs::read(root.join(file)).unwrap();
            let policy = signer.load(&bundle, SCOPE).expect(file);
            assert_eq!((policy.engine_name(), policy.serial()), (engine, 7), "{file}");
            assert_decisions(&policy);

            let rejection =
                |options: &VerifyOptions<'_>| verify(&bundle, options).map_err(|error| error.reason()).err();
            assert_eq!(rejection(&verify_options(&signer.keys, "node-2")), Some("scope_mismatch"));

            let other = Signer::from_key_pair(&same_algorithm_key(&pair), "k");
            assert_eq!(rejection(&verify_options(&other.keys, SCOPE)), Some("bad_signature"));
        }

        // `opa sign` only writes the signature file, so the archive is packed here.
        run(&["sign", "-b", "."]);
        let mut files = BTreeMap::new();
        for name in [".manifest", ".signatures.json", "data.json", "nova/authz.rego"] {
            files.insert(name.to_owned(), std::fs::read(source.join(name)).expect(name));
        }

        assert_decisions(&signer.load(&pack(&files), SCOPE).unwrap());
        files.insert("data.json".to_owned(), br#"{"nova":{}}"#.to_vec());
        let error = verify(&pack(&files), &verify_options(&signer.keys, SCOPE)).map_err(|error| error.reason());
        assert_eq!(error.err(), Some("digest_mismatch"));
    }
}

/// Generates another key pair with the same algorithm.
fn same_algorithm_key(pair: &KeyPair) -> KeyPair {
    match pair.algorithm {
        "ES256" => KeyPair::es256().unwrap(),
        "EdDSA" => KeyPair::eddsa().unwrap(),
        _ => rs256(),
    }
}

#[test]
fn supports_signing_key_rotation() {
    let data = node_data();
    let old = KeyPair::es256().unwrap();
    let new = KeyPair::eddsa().unwrap();

    let sign = |pair: &KeyPair, id: &str| {
        let key = &Signer::from_key_pair(pair, id).key;
        build_bundle(&data, &PublishOptions { key, key_id: id, serial: 1, now: NOW, expires_in: 60 }).unwrap()
    };

    let by_old = sign(&old, "2026-11");
    let by_new = sign(&new, "2026-12");

    let keys = |known: &[(&str, &KeyPair)]| {
        let mut keys = VerifyKeys::default();
        for (id, pair) in known {
            keys.insert(*id, pair.algorithm, &pair.public_pem);
        }
        keys
    };

    let key_id_or_reason = |bundle: &[u8], keys: &VerifyKeys| match verify(bundle, &verify_options(keys, SCOPE)) {
        Ok(bundle) => bundle.key_id().to_owned(),
        Err(error) => error.reason().to_owned(),
    };

    let outcomes = |keys: &VerifyKeys| [key_id_or_reason(&by_old, keys), key_id_or_reason(&by_new, keys)];
    let both = keys(&[("2026-11", &old), ("2026-12", &new)]);
    assert_eq!(outcomes(&both), ["2026-11", "2026-12"]);

    let rotated = keys(&[("2026-12", &new)]);
    assert_eq!(outcomes(&rotated), ["unknown_key", "2026-12"]);

    // Keys are selected by id alone, so the right key under another id does not verify.
    let swapped = keys(&[("2026-11", &new), ("2026-12", &old)]);
    assert_eq!(outcomes(&swapped), ["algorithm_mismatch", "algorithm_mismatch"]);

    let pinned = VerifyOptions { key_id: Some("2026-12"), ..verify_options(&both, SCOPE) };
    assert_eq!(verify(&by_old, &pinned).map_err(|error| error.reason()).err(), Some("algorithm_mismatch"));
}
