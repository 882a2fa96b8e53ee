//! Compiles the gRPC protocols without `protoc`, only when the `grpc` feature asks for it.
fn main() {
    println!("cargo:rerun-if-changed=proto");
    if std::env::var_os("CARGO_FEATURE_GRPC").is_none() {
        return;
    }
    let protocols = ["control.proto", "delegated_identity.proto", "node.proto"];
    let files = protox::compile(protocols, ["proto"]).expect("the protocols compile");
    let serde_attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, deny_unknown_fields)]";
    // Limits are known by the names of their fields, as in files.
    let config = tonic_prost_build::configure().type_attribute("nova.supervisor.v1.Limits", serde_attributes);
    // In the order of their names, so that the same pod is the same text.
    let config = config.btree_map(".nova.node.v1");
    // What holds a key must not be shown by accident, nor what somebody took for a place for one.
    let config = config.skip_debug([
        "nova.node.v1.ContainerSpec",
        "spire.api.agent.delegatedidentity.v1.X509SvidWithKey",
        "spire.api.agent.delegatedidentity.v1.JwtSvid",
    ]);
    config.compile_fds(files).expect("gRPC code must generate");
}
