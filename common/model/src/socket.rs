//! Settings for delivery to a Unix socket on the node. `nova_proto::uds` resolves them to a path.

use nova_proto::uds::Volume;

/// The inputs that determine which socket a pod's app serves on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SocketSelection {
    /// The socket that the pod itself requests, as `<volume>/<file>`.
    pub requested: Option<String>,
    /// The pod's volumes. Empty if unknown.
    pub volumes: Vec<Volume>,
    /// The name and the requested socket of the policy that applies to the workload.
    pub policy: Option<(String, String)>,
}
