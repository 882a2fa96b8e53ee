//! The calls that only change files in the state directory, and so [need no daemon](crate::Request::needs_daemon).

use std::collections::BTreeSet;
use std::path::PathBuf;

use nova_profile::Profile;
use nova_proto::ids::ImageDigest;
use serde::{Deserialize, Serialize};

/// Deletes an image that no workload uses. Its cached layers remain until [`PruneImages`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveImage {
    /// The image's ID.
    pub image: ImageDigest,
    /// One of its names. If it also has another, only this name is removed.
    pub name: Option<String>,
}

/// The result of [`RemoveImage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageRemoval {
    /// The image remains under its other names.
    Untagged,
    /// The image and all of its names are gone.
    Deleted,
}

/// Deletes the cached layers that no image needs. Returns the IDs of any deleted images.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PruneImages {
    /// Whether to first delete the images that have no name and no workload.
    #[serde(default)]
    pub dangling: bool,
}

/// Signs the profile of an image. Returns the names of the workloads that have an earlier one until they restart.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApproveProfile {
    /// The new profile. The node may raise its serial.
    pub profile: Box<Profile>,
    /// The [digest](Profile::sha256) of the image's current profile. The call fails if that has changed.
    pub replaces: Option<String>,
}

/// Deletes the profile and the recordings of an image, unless a workload needs them.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveProfile {
    /// The image's ID.
    pub image: ImageDigest,
    /// Whether to keep the profile.
    #[serde(default)]
    pub only_recordings: bool,
}

/// Deletes the recordings of removed workloads.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRecordings {
    /// Their pod UIDs.
    pub ids: BTreeSet<String>,
}

/// Creates a volume, unless it exists. Its first workload determines its kind.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// The volume's name.
    pub name: String,
}

/// Deletes a volume that no workload uses. Returns whether it existed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveVolume {
    /// The volume's name.
    pub name: String,
}

/// Records a path like a writable share, before a client copies a guest's files to it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DistrustPath {
    /// A real path.
    pub path: PathBuf,
}
