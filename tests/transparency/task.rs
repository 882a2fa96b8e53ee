//! What a client is told.

use serde::Serialize;

use crate::calls::RequestSpec;

/// All of it; our own programs read it as JSON.
#[derive(Serialize)]
pub(crate) struct Task<'a> {
    #[serde(flatten)]
    pub(crate) target: &'a Target,
    pub(crate) http2: bool,
    pub(crate) calls: &'a [RequestSpec],
}

/// Where a client goes, and as whom.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Target {
    /// Scheme, name and port.
    pub(crate) base: String,
    /// Address of the name; none: the proxy knows it.
    pub(crate) connect: String,
    pub(crate) proxy: String,
    /// Whether `http://` goes through a tunnel, too.
    pub(crate) tunnel: bool,
    pub(crate) ca: String,
    pub(crate) cert: String,
    pub(crate) key: String,
}

impl Target {
    /// Of the server.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        self.base.rsplit('/').next().and_then(|authority| authority.split_once(':')).expect("a port")
    }
}
