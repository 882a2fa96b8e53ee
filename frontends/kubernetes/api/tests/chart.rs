//! Keeps the chart's CustomResourceDefinitions equal to the Rust types.

use std::path::Path;
use std::{env, fs};

const REGENERATE: &str = "NOVA_REGENERATE=1 cargo test -p nova-kube-api --test chart";

#[test]
fn chart_has_current_definitions() {
    let mut expected = format!("# Generated from frontends/kubernetes/api by: {REGENERATE}\n");
    for definition in nova_kube_api::definitions() {
        expected += "---\n";
        expected += &serde_saphyr::to_string(&serde_json::to_value(definition).unwrap()).unwrap();
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/helm/nova/files/crds.yaml");
    if env::var_os("NOVA_REGENERATE").is_some() {
        fs::write(&path, &expected).unwrap();
    }

    assert!(fs::read_to_string(path).unwrap() == expected, "the chart's CRDs are stale; run: {REGENERATE}");
}
