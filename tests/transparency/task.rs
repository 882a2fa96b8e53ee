//! The input of a client run.

use serde::Serialize;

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
