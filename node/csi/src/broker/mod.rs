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
use nova_proto::broker::{Question, Refusal, What};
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
    pub fn answer(&self, question: &Question) -> Result<OwnedFd, Refusal> {
        let Question { what, pod, file } = question;
        // What is not to be dialled is for `find_in` to say.
        if *what == What::Listen && !file.is_to_call() {
            return Err(Refusal::Forbidden);
        }
        let folder = socket_in::folder(&self.root, pod)?;
        if !socket_in::is_carrier(folder.as_fd()) {
            return Err(Refusal::NotOurs);
        }
        match what {
            What::Dial => {
                let found = socket_in::find_in(folder.as_fd(), file)?;
                // An app may rename what is in its folder. Who calls it would call out in its name, and come back in, and so on.
                if self.listeners.has_made(pod, found.as_fd()) {
                    return Err(Refusal::NotASocket);
                }
                self.client.run(|| socket_in::connect_to(found.as_fd())).unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to switch to --client-uid and --client-gid");
                    Err(Refusal::Failed)
                })
            }
            What::Listen => self.listeners.give(folder.as_fd(), pod, file),
        }
    }

    /// Lets go of the sockets of a pod. To be called before its folder is unmounted, which they keep busy.
    pub fn forget(&self, pod: &PodUid) {
        self.listeners.forget(pod);
    }

    fn may_ask(&self, uid: u32) -> bool {
        self.supervisors.contains(&uid)
    }

    fn tidy(&self) {
        self.listeners.tidy(&self.root);
    }
}
