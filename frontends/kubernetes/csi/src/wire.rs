//! gRPC bindings for the kubelet protocols, generated from `proto/`.

/// The Container Storage Interface.
pub mod csi {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("csi.v1");
}

/// The kubelet plugin registration protocol.
pub mod registration {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("pluginregistration");
}
