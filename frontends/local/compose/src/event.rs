//! The progress of a project's start or removal.

use nova_local_api::{Workload, WorkloadStatus};
use nova_proto::ids::ImageDigest;

/// The receiver of a project's events.
pub trait Observer {
    /// Shows an event to the user.
    fn report(&self, event: Event<'_>);

    /// Returns whether the user wants the services to stop. It is polled while they start and run.
    fn is_interrupted(&self) -> bool;
}

/// Something that the user should see. Any text may come from the project's files.
pub enum Event<'a> {
    /// A difference from Docker, or a failure that does not end the operation.
    Warning(&'a str),
    /// A service listens on another host port, because this user may not bind the one in the file.
    PortMoved { service: &'a str, old: u16, new: u16 },
    /// Another process is starting the same project.
    WaitingForLock { project: &'a str },
    /// A service has reached a step.
    Service { name: &'a str, step: ServiceStep },
    /// A built image has received its name, which the image `replaced` had before.
    Tagged { name: &'a str, replaced: Option<&'a ImageDigest> },
    /// A service has written a line, which may contain control characters.
    Output { name: &'a str, line: &'a [u8] },
    /// A service is no longer active.
    Ended { workload: &'a Workload, status: &'a WorkloadStatus },
    /// The services are being stopped after an interruption.
    Stopping,
    /// The volume of this name has been deleted.
    VolumeRemoved(&'a str),
    /// The volume of this name remains, but no longer belongs to the project.
    VolumeReleased(&'a str),
}

/// A step in the life of a service.
#[derive(Debug, Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ServiceStep {
    /// Its image is being built.
    Building,
    /// It has no workload yet.
    Creating,
    /// Its workload is outdated.
    Recreating,
    /// Its workload is up to date, but not active.
    Starting,
    /// Its workload is up to date and active.
    Running,
    /// Its workload is gone.
    Removed,
}
