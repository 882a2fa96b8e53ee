//! Compiles the gRPC protocols with `protox` (no `protoc` needed) when the `grpc` feature is enabled.
fn main() {
    println!("cargo:rerun-if-changed=proto");
    if std::env::var_os("CARGO_FEATURE_GRPC").is_none() {
        return;
    }

    let protocols = ["control.proto", "delegated_identity.proto", "node.proto"];
    let files = protox::compile(protocols, ["proto"]).expect("failed to compile .proto files");
    let serde_attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";

    // `Limits` is (de)serialized by field name, matching the keys in configuration files.
    let config = tonic_prost_build::configure().type_attribute("nova.supervisor.v1.Limits", serde_attributes);
    // Sorted maps keep the serialized form of a pod deterministic.
    let config = config.btree_map(".nova.node.v1").btree_map(".nova.supervisor.v1");

    // These messages hold secrets, or may do so by user error. They have hand-written, redacting `Debug` impls.
    let config = config.skip_debug([
        "nova.node.v1.ContainerSpec",
        "spire.api.agent.delegatedidentity.v1.X509SvidWithKey",
        "spire.api.agent.delegatedidentity.v1.JwtSvid",
    ]);
    config.compile_fds(files).expect("failed to generate gRPC code");
}
