//! The broker: opens sockets in the folders of pods for supervisors that are not root. It answers the questions of [`nova_proto::broker`].
//!
//! ```text
//! supervisor --question--> serve: who asks? --> Broker::answer: is the folder the carrier's?
//!                                                 dial              connected without following a link, and handed over
//!                                                 listen            `listeners`: bound once, and the same socket for all that ask
//! ```
//!
//! Unix sockets know no SO_REUSEPORT, so two supervisors can accept on one path only if they share its socket. The broker keeps that socket
//! for as long as somebody asks for it, so that callers wait in its queue while no supervisor runs.
//!
//! A broker that starts knows of no socket, and needs to know of none. Supervisors go on accepting on what they hold. They ask again every
//! few seconds; then the new broker binds anew in place of the old socket, everybody who asks gets the new one, and what still waits in the
//! queue of the old one is served by who holds it.

mod client_ids;
mod listeners;
mod options;
mod place;
mod serve;
mod socket;

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nova_daemon::socket_in;
use nova_proto::broker::{BrokerRequest, BrokerError, BrokerOperation};
use nova_proto::ids::PodUid;

pub use self::client_ids::ClientIds;
use self::listeners::Listeners;
pub use self::options::BrokerOptions;
pub use self::serve::serve;
pub use self::socket::BrokerSocket;

/// What answers supervisors.
#[derive(Debug)]
pub struct Broker {
    root: PathBuf,
    supervisors: Vec<u32>,
    client: ClientIds,
    listeners: Listeners,
}

impl Broker {
    /// For the pods' folders below `root`. Processes of the users `supervisors` may ask, and nobody else.
    /// Apps see its connections as coming from `client`.
    #[must_use]
    pub fn new(root: PathBuf, supervisors: Vec<u32>, client: ClientIds) -> Self {
        Self { root, supervisors, client, listeners: Listeners::default() }
    }

    /// Opens what the question asks for. It never waits.
    ///
    /// # Errors
    /// Why there is nothing.
    pub fn handle(&self, request: &BrokerRequest) -> Result<OwnedFd, BrokerError> {
        let BrokerRequest { operation, pod, file } = request;
        // What is not to be dialled is for `find_in` to say.
        if *operation == BrokerOperation::Listen && !file.is_egress() {
            return Err(BrokerError::Forbidden);
        }
        let dir = socket_in::open_dir(&self.root, pod)?;
        if !socket_in::is_csi_volume(dir.as_fd()) {
            return Err(BrokerError::UnmanagedDir);
        }
        match operation {
            BrokerOperation::Dial => {
                let socket_fd = socket_in::find_in(dir.as_fd(), file)?;
                // An app may rename what is in its folder. Who calls it would call out in its name, and come back in, and so on.
                if self.listeners.is_broker_socket(pod, socket_fd.as_fd()) {
                    return Err(BrokerError::NotASocket);
                }
                self.client.run(|| socket_in::connect_to(socket_fd.as_fd())).unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to switch to --client-uid and --client-gid");
                    Err(BrokerError::Failed)
                })
            }
            BrokerOperation::Listen => self.listeners.get_or_bind(dir.as_fd(), pod, file),
        }
    }

    /// Lets go of the sockets of a pod. To be called before its folder is unmounted, which they keep busy.
    pub fn release_pod(&self, pod: &PodUid) {
        self.listeners.release_pod(pod);
    }

    fn is_authorized(&self, uid: u32) -> bool {
        self.supervisors.contains(&uid)
    }

    fn prune(&self) {
        self.listeners.prune(&self.root);
    }
}
