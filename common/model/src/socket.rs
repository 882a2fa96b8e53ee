//! What a table says of delivery to Unix sockets on the node. What comes of it, `nova_proto::uds` says.

use nova_proto::uds::Volume;

/// Which socket a pod's app serves on, as its row and the policies of the table say it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SocketSelection {
    /// What the pod asks for itself: `<volume>/<file>`.
    pub requested: Option<String>,
    /// Its volumes.
    pub volumes: Vec<Volume>,
    /// The policy that counts for its workload: the name, and what it asks for.
    pub policy: Option<(String, String)>,
}
