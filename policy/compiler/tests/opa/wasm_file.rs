//! Checks that the committed `policy.wasm` is built from the committed Rego.

use aws_lc_rs::digest;
use nova_engine::{REGO, WASM};
use nova_policy::publish::EngineKind;

use super::fixtures::{Signer, node_data};
use super::{budget, process};

#[test]
fn wasm_checksum_matches_rego() {
    let sha256 = |content: &[u8]| hex::encode(digest::digest(&digest::SHA256, content));
    let recorded = include_str!("../../../rego/policy.wasm.sha256");
    let expected = format!("{}  authz.rego\n{}  policy.wasm\n", sha256(REGO.as_bytes()), sha256(WASM));
    assert_eq!(recorded, expected, "authz.rego has changed; run: cargo xtask policy-wasm");
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn opa_reproduces_committed_wasm() {
    let program = process::find_opa();
    let compiled = budget::compile_to_wasm(&program, "authz.rego", REGO);
    assert!(compiled == WASM, "policy.wasm differs from OPA's output for authz.rego; run: cargo xtask policy-wasm");
}

#[test]
fn bundle_selects_engine() {
    let data = node_data();
    let signer = Signer::new();
    for (engine_kind, name) in [(EngineKind::Rego, "regorus"), (EngineKind::Wasm, "opa-wasm")] {
        assert_eq!(signer.policy(&data, engine_kind).engine_name(), name);
    }
}
