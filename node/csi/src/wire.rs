//! What a kubelet speaks with a driver, generated from the files in `proto`.

/// The Container Storage Interface.
pub mod csi {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("csi.v1");
}

/// How the kubelet gets to know a driver.
pub mod registration {
    #![allow(missing_docs, unreachable_pub, reason = "generated code")]
    #![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
    tonic::include_proto!("pluginregistration");
}
