//! Compiles the CSI and kubelet plugin registration protocols without `protoc`.

#[path = "../../../common/static_link.rs"]
mod static_link;

fn main() {
    static_link::main().expect("failed to set up static linking");
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["csi.proto", "pluginregistration.proto"], ["proto"])
        .expect("failed to compile the protocol definitions");

    // Clients are only used by tests. Without a transport they add no dependencies to the binary.
    let config = tonic_prost_build::configure().build_transport(false);
    // This request may contain secrets.
    let config = config.skip_debug(["csi.v1.NodePublishVolumeRequest"]);
    config.compile_fds(files).expect("failed to generate gRPC code");
}
