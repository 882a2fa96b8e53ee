//! The requests and their results. Each `id` is the pod UID of a workload.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use nova_proto::ids::ImageDigest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::storage::{
    ApproveProfile, CreateVolume, DistrustPath, ImageRemoval, PruneImages, RemoveImage, RemoveProfile,
    RemoveRecordings, RemoveVolume,
};
use crate::{Grant, LabelSelector, Workload, WorkloadInfo, WorkloadSpec, WorkloadStatus};

/// A request that has its own type of result.
pub trait Call: Into<Request> {
    /// The result of a successful call.
    type Output: Serialize + DeserializeOwned;
}

macro_rules! calls {
    ($($op:literal: $call:ident -> $output:ty,)*) => {
        /// Any call. It is encoded as the call's fields, with its name in `op`.
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "op")]
        pub enum Request {
            $(
                #[doc = concat!("`", $op, "`")]
                #[serde(rename = $op)]
                $call($call),
            )*
        }

        impl Request {
            /// Returns the name of the call.
            pub fn op(&self) -> &'static str {
                match self {
                    $(Self::$call(_) => $op,)*
                }
            }
        }

        $(
            impl From<$call> for Request {
                fn from(call: $call) -> Self {
                    Self::$call(call)
                }
            }

            impl Call for $call {
                type Output = $output;
            }
        )*
    };
}

calls! {
    "create": Create -> Created,
    "attach": Attach -> Console,
    "files": OpenFiles -> Console,
    "start": Start -> Notes,
    "restart": Restart -> Notes,
    "wait": Wait -> WorkloadStatus,
    "signal": Signal -> (),
    "stop": Stop -> (),
    "remove": Remove -> Notes,
    "grant": AddGrants -> Notes,
    "revoke": RevokeGrants -> Notes,
    "inspect": Inspect -> WorkloadInfo,
    "list": List -> Vec<WorkloadInfo>,
    "watch": Watch -> (),
    "forward": OpenForward -> BTreeMap<u16, SocketAddr>,
    "end_recordings": EndRecordings -> (),
    "ready": Ready -> (),
    "shutdown": Shutdown -> (),

    "remove_image": RemoveImage -> ImageRemoval,
    "prune_images": PruneImages -> Vec<ImageDigest>,
    "approve_profile": ApproveProfile -> Vec<String>,
    "remove_profile": RemoveProfile -> (),
    "remove_recordings": RemoveRecordings -> (),
    "create_volume": CreateVolume -> (),
    "remove_volume": RemoveVolume -> bool,
    "distrust_path": DistrustPath -> (),
}

impl Request {
    /// Returns false for the calls that a stopped node serves in a short-lived process, without starting any workload.
    pub fn needs_daemon(&self) -> bool {
        !matches!(
            self,
            Self::RemoveImage(_)
                | Self::PruneImages(_)
                | Self::ApproveProfile(_)
                | Self::RemoveProfile(_)
                | Self::RemoveRecordings(_)
                | Self::CreateVolume(_)
                | Self::RemoveVolume(_)
                | Self::DistrustPath(_)
        )
    }
}

/// Warnings and other remarks on a successful call, to be shown to the user.
pub type Notes = Vec<String>;

/// Validates and saves a workload, without starting it. Its image must be in the node's store.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// The new workload.
    pub workload: Box<WorkloadSpec>,
    /// The value of each of its secrets, by credential name. Both ends use an allocator that wipes freed memory.
    #[serde(default)]
    pub secret_values: BTreeMap<String, String>,
    /// Whether the workload is removed if this connection closes before it has been started.
    #[serde(default)]
    pub is_provisional: bool,
    /// Whether the node only checks the spec and that it can enforce the limits, as before a pull. It then needs
    /// neither `guest.image` nor `secret_values`.
    #[serde(default)]
    pub dry_run: bool,
}

impl Create {
    /// Creates a call without secrets or options.
    pub fn new(workload: WorkloadSpec) -> Self {
        Self { workload: Box::new(workload), secret_values: BTreeMap::new(), is_provisional: false, dry_run: false }
    }
}

/// The result of [`Create`].
#[derive(Serialize, Deserialize)]
pub struct Created {
    /// The record, with the fields that the node sets.
    pub workload: Workload,
    /// Remarks for the user.
    pub notes: Notes,
}

/// Waits until the workload's console accepts sessions. It may precede the first [`Start`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// The workload.
    pub id: String,
}

/// Waits for a console that accepts [file sessions](nova_proto::container::FileRequest).
///
/// An inactive workload gets a guest that does not run its command. That lasts until the client closes its half of the
/// connection, and delays any [`Start`]. The node closes the other half once the guest is gone.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenFiles {
    /// The workload.
    pub id: String,
}

/// The result of [`Attach`] and [`OpenFiles`]. Sessions do not pass through the node, so they survive its restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct Console {
    /// A Unix socket that speaks the [console protocol](nova_proto::container).
    pub socket: PathBuf,
}

/// Puts the workload's rules in force and begins to boot it, unless it is active.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The workload.
    pub id: String,
    /// If set, the call does nothing once the workload has a later generation. A retry then cannot run a job twice.
    #[serde(default)]
    pub generation: Option<u64>,
    /// Whether this boot waits for a client to attach, so that the client misses no output.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attach: bool,
}

/// [`Stop`] and [`Start`], between which the workload is not removed automatically.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restart {
    /// The workload.
    pub id: String,
    /// See [`Start::generation`].
    #[serde(default)]
    pub generation: Option<u64>,
}

/// Waits for a condition, without a time limit. For a recently removed workload, it returns the final status.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// The workload.
    pub id: String,
    /// The condition.
    pub until: WaitCondition,
    /// If set, the wait also ends once the workload has a later generation.
    #[serde(default)]
    pub generation: Option<u64>,
}

/// The conditions of [`Wait`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitCondition {
    /// The app has started, or the status says why it will not.
    Started,
    /// The workload [has finished](crate::State::is_finished).
    Finished,
    /// The workload has been removed.
    Removed,
}

/// Sends a signal to the main process of a running workload. As under Docker, `SIGKILL` also acts as a [`Stop`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signal {
    /// The workload.
    pub id: String,
    /// The number of the signal, from 1 to 64.
    pub signal: u8,
}

/// Sends the workload its stop signal, kills it after its stop timeout, and waits until it has no guest.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The workload.
    pub id: String,
}

/// Deletes the workload's record, secrets, log and writable layer. It succeeds for a recently removed workload.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The workload.
    pub id: String,
    /// Whether to kill an active workload, instead of failing.
    #[serde(default)]
    pub force: bool,
    /// Whether to delete its anonymous volumes. [`WorkloadSpec::auto_remove`] implies this.
    #[serde(default)]
    pub volumes: bool,
    /// Whether to delete unfetched work in its repository, instead of failing.
    #[serde(default)]
    pub discard: bool,
}

/// Adds all of the grants or none, and waits until they are in force.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddGrants {
    /// The workload.
    pub id: String,
    /// The new grants.
    pub grants: Vec<Grant>,
}

/// Removes grants, and waits until they are no longer in force. Connections that depend on them are closed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeGrants {
    /// The workload.
    pub id: String,
    /// Some of [`WorkloadSpec::grants`].
    pub grants: Vec<Grant>,
    /// Whether to also end the calls that its networks allow it to make.
    #[serde(default)]
    pub networks: bool,
}

/// Returns one workload.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inspect {
    /// The workload.
    pub id: String,
}

/// Returns the selected workloads, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct List {
    /// The required labels.
    pub labels: LabelSelector,
}

/// Subscribes to the later events of the selected workloads. The node disconnects a client that falls too far behind.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Watch {
    /// The required labels.
    pub labels: LabelSelector,
}

/// Opens ports of a running workload to the holder of one certificate, for as long as the connection stays open.
/// Returns the supervisor's mTLS address for each port.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenForward {
    /// The workload.
    pub id: String,
    /// See [`Forward::name`](crate::Forward::name).
    pub name: String,
    /// The SPIFFE ID in the client certificate.
    pub identity: String,
    /// The certificate's issuer.
    pub ca_pem: String,
    /// Ports of the app.
    pub ports: BTreeSet<u16>,
}

/// Makes the workloads that record the syscalls of an image run under its profile from their next [`Start`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndRecordings {
    /// The image's ID.
    pub image: ImageDigest,
}

/// Waits until the shared supervisor and the syscall supervisor respond.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ready {}

/// Stops all workloads. The node then stops its supervisors and exits.
#[derive(Debug, Serialize, Deserialize)]
pub struct Shutdown {}
