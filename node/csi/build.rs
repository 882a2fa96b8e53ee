//! Compiles what a kubelet speaks with a CSI driver, without `protoc`.
fn main() {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["csi.proto", "pluginregistration.proto"], ["proto"]).expect("the protocols compile");
    // The clients are for tests. They have no connection of their own, so they bring nothing into the program.
    let config = tonic_prost_build::configure().build_transport(false);
    // It may hold secrets.
    let config = config.skip_debug(["csi.v1.NodePublishVolumeRequest"]);
    config.compile_fds(files).expect("gRPC code must generate");
}
