//! The input and output of a client run.

use aws_lc_rs::digest::{SHA256, digest};
use nova_testkit::programs::ProcessOutput;
use serde::Serialize;
use serde_json::{Value, json};

use crate::requests::RequestSpec;

/// A target and its requests. Our own client programs read this as JSON.
#[derive(Serialize)]
pub(crate) struct Task<'a> {
    #[serde(flatten)]
    pub(crate) target: &'a Target,
    pub(crate) http2: bool,
    pub(crate) calls: &'a [RequestSpec],
}

/// The address, proxy and TLS identity for a client to use.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Target {
    /// Base URL: scheme, host and port.
    pub(crate) base: String,
    /// IP address to connect to, or empty if the proxy resolves the host.
    pub(crate) connect: String,
    pub(crate) proxy: String,
    /// Whether `http://` URLs also use a CONNECT tunnel.
    pub(crate) tunnel: bool,
    pub(crate) ca: String,
    pub(crate) cert: String,
    pub(crate) key: String,
}

impl Target {
    /// Returns the host and port of the base URL.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        self.base.rsplit('/').next().and_then(|authority| authority.split_once(':')).unwrap()
    }
}

/// Converts the output of a command-line client to the result format of the other clients.
pub(crate) fn to_result(name: &str, output: &ProcessOutput) -> Value {
    let sum = hex::encode(digest(&SHA256, output.stdout.as_bytes()));
    let error = if output.success { "" } else { &output.stderr };
    json!({"call": name, "exit": i32::from(!output.success), "length": output.stdout.len(), "sum": sum, "failed": error})
}
