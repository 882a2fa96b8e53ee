//! Delivery to a Unix socket of an app: what a pod asks for, and where its socket is on the node. Nothing here reads or opens anything.
//!
//! ```text
//! the pod says        <volume>/<file>               in an annotation, or an EndpointPolicy says it for its service
//! the pod mounts      a volume of the CSI driver    the only kind whose file system is ours: no link in it is ever followed
//! the node has        <root>/<pod uid>/<file>       one folder for each pod, whatever its volume is called
//! ```
//!
//! Whoever decides on a pod uses this: the webhook when it is made, the node agent when it is placed, the plugin when it is mounted, and the
//! supervisor when it is called. So they cannot disagree.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::ids::PodUid;

/// Name of the CSI driver, unless a site has another.
pub const DRIVER: &str = "csi.aether.io";
/// Folder of the pods' folders, unless a site has another.
pub const ROOT: &str = "/run/aether/uds";
/// The annotation of a pod that asks for delivery to a socket.
pub const ANNOTATION: &str = "endpoint.aether.io/uds-socket";
/// The label of pods that belong to the mesh; without it, or with another value than `true`, the annotation means nothing.
pub const MANAGED_LABEL: &str = "aether.io/managed";
/// Longest path of a Unix socket, in bytes.
pub const MAX_SOCKET_PATH_LEN: usize = 107;
/// Length of the uid that Kubernetes gives a pod, in bytes.
pub const UID_LEN: usize = 36;
/// Longest file name below [`ROOT`], in bytes, whatever the volume is called.
pub const MAX_FILE_NAME_LEN: usize = MAX_SOCKET_PATH_LEN - ROOT.len() - 1 - UID_LEN - 1;
/// The socket in the folder of a pod on which its app calls out, over HTTP.
pub const EGRESS_SOCKET: &str = "mesh.sock";
/// How the names of all sockets begin on which apps call out. No app serves on such a one: who calls the app would then call out in its name.
const EGRESS_PREFIX: &str = "mesh.";

/// What a pod asks for: a file in one of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SocketRequest {
    /// The volume, by its name in the pod.
    pub volume: String,
    /// The socket in it.
    pub file: SocketFile,
}

/// The name of a socket: one clean part of a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketFile(String);

/// A volume of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its name in the pod.
    pub name: String,
    /// Whether the CSI driver makes it.
    pub is_csi: bool,
}

/// Why a pod gets no delivery to a socket. Label of a metric, so the set is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UdsRejectReason {
    /// This node does not deliver to sockets.
    Disabled,
    /// The pod has more than one volume of the driver.
    MultipleVolumes,
    /// Its uid is not known.
    NoUid,
    /// What it asks for is not `<volume>/<file>`.
    BadRequest,
    /// It has no volume of this name.
    VolumeNotDeclared,
    /// Another driver makes this volume, so links in it could lead anywhere.
    NotCsi,
    /// The name of the file is no single part of a path, or that of a socket on which apps call out.
    BadFile,
    /// The socket's path would be longer than the kernel takes.
    PathTooLong,
    /// The pod is a virtual machine: its sockets are in its own kernel, and none on the node leads there.
    RuntimeMismatch,
}

impl UdsRejectReason {
    /// All of them: each is counted from zero.
    pub const ALL: [Self; 9] = [
        Self::Disabled,
        Self::MultipleVolumes,
        Self::NoUid,
        Self::BadRequest,
        Self::VolumeNotDeclared,
        Self::NotCsi,
        Self::BadFile,
        Self::PathTooLong,
        Self::RuntimeMismatch,
    ];

    /// The reason as a word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::MultipleVolumes => "multiple_csi_volumes",
            Self::NoUid => "no_uid",
            Self::BadRequest => "bad_request",
            Self::VolumeNotDeclared => "volume_not_declared",
            Self::NotCsi => "not_csi",
            Self::BadFile => "bad_file",
            Self::PathTooLong => "path_too_long",
            Self::RuntimeMismatch => "runtime_mismatch",
        }
    }
}

impl fmt::Display for UdsRejectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::error::Error for UdsRejectReason {}

impl SocketFile {
    /// Takes one clean part of a path.
    ///
    /// # Errors
    /// [`Reason::BadFile`] for nothing, `.`, `..`, and names with a slash or a control character.
    pub fn new(name: &str) -> Result<Self, UdsRejectReason> {
        if is_segment(name) { Ok(Self(name.to_owned())) } else { Err(UdsRejectReason::BadFile) }
    }

    /// The socket on which an app calls one destination, whatever its client names. `None` if a path would be too long with it.
    #[must_use]
    pub fn for_egress(host: &str, port: u16) -> Option<Self> {
        Self::new(&format!("{EGRESS_PREFIX}{host}_{port}.sock")).ok().filter(|file| file.0.len() <= MAX_FILE_NAME_LEN)
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether apps call out on a socket of this name; else it is one on which an app is called.
    #[must_use]
    pub fn is_egress(&self) -> bool {
        self.0.starts_with(EGRESS_PREFIX)
    }
}

impl FromStr for SocketRequest {
    type Err = UdsRejectReason;

    /// `<volume>/<file>`. Which volumes there are and how long a path may be is for [`resolve`] to say.
    fn from_str(text: &str) -> Result<Self, UdsRejectReason> {
        let (volume, file) = text.split_once('/').ok_or(UdsRejectReason::BadRequest)?;
        if !is_segment(volume) || file.contains('/') {
            return Err(UdsRejectReason::BadRequest);
        }
        let file = SocketFile::new(file)?;
        if file.is_egress() { Err(UdsRejectReason::BadFile) } else { Ok(Self { volume: volume.to_owned(), file }) }
    }
}

impl fmt::Display for SocketRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.volume, self.file.0)
    }
}

/// The socket that `request` means, for a pod with these volumes.
///
/// # Errors
/// The first reason why there is none.
pub fn resolve(root: &Path, pod: Option<&PodUid>, volumes: &[Volume], request: &str) -> Result<PathBuf, UdsRejectReason> {
    if volumes.iter().filter(|volume| volume.is_csi).count() > 1 {
        return Err(UdsRejectReason::MultipleVolumes);
    }
    let pod = pod.ok_or(UdsRejectReason::NoUid)?;
    let volume = request.split('/').next().unwrap_or_default();
    let parsed: Result<SocketRequest, UdsRejectReason> = request.parse();
    if parsed == Err(UdsRejectReason::BadRequest) {
        return Err(UdsRejectReason::BadRequest);
    }
    match volumes.iter().find(|declared| declared.name == volume) {
        None => Err(UdsRejectReason::VolumeNotDeclared),
        Some(Volume { is_csi: false, .. }) => Err(UdsRejectReason::NotCsi),
        Some(_) => socket_path(root, pod, &parsed?.file),
    }
}

/// The path of a pod's socket.
///
/// # Errors
/// [`Reason::PathTooLong`]: the kernel would not take it.
pub fn socket_path(root: &Path, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, UdsRejectReason> {
    let path = root.join(pod.as_str()).join(&file.0);
    if path.as_os_str().len() > MAX_SOCKET_PATH_LEN { Err(UdsRejectReason::PathTooLong) } else { Ok(path) }
}

/// What is checked before there is a pod: that any pod with a volume of this name could have this socket below [`ROOT`].
///
/// # Errors
/// Why no pod could.
pub fn check_request(request: &str) -> Result<SocketRequest, UdsRejectReason> {
    let request: SocketRequest = request.parse()?;
    if request.file.0.len() > MAX_FILE_NAME_LEN { Err(UdsRejectReason::PathTooLong) } else { Ok(request) }
}

/// Who has asked for delivery to a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin<'a> {
    /// The pod's own annotation.
    Annotation,
    /// The policy of this name, for the whole service.
    Policy(&'a str),
}

/// What counts for a pod: its annotation, or else the policy of its service, of which the smallest name counts if there are several.
/// `policies` are names with what they ask for.
#[must_use]
pub fn select_request<'a>(
    annotation: Option<&'a str>,
    policies: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Option<(Origin<'a>, &'a str)> {
    if let Some(request) = annotation {
        return Some((Origin::Annotation, request));
    }
    policies.into_iter().min().map(|(name, request)| (Origin::Policy(name), request))
}

fn is_segment(text: &str) -> bool {
    !matches!(text, "" | "." | "..") && !text.contains('/') && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> PodUid {
        PodUid::new("0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c").expect("a uid")
    }

    fn volumes() -> Vec<Volume> {
        vec![Volume { name: "uds".into(), is_csi: true }, Volume { name: "tmp".into(), is_csi: false }]
    }

    fn resolve_request(request: &str) -> Result<PathBuf, UdsRejectReason> {
        resolve(Path::new(ROOT), Some(&pod()), &volumes(), request)
    }

    #[test]
    fn requires_plain_name_in_csi_volume() {
        assert_eq!(resolve_request("uds/app.sock"), Ok(Path::new(ROOT).join(pod().as_str()).join("app.sock")));
        for (request, reason) in [
            ("", UdsRejectReason::BadRequest),
            ("uds", UdsRejectReason::BadRequest),
            ("/app.sock", UdsRejectReason::BadRequest),
            ("../app.sock", UdsRejectReason::BadRequest),
            ("uds/a/app.sock", UdsRejectReason::BadRequest),
            ("/uds/app.sock", UdsRejectReason::BadRequest),
            ("uds/", UdsRejectReason::BadFile),
            ("uds/.", UdsRejectReason::BadFile),
            ("uds/..", UdsRejectReason::BadFile),
            ("uds/a\0b", UdsRejectReason::BadFile),
            ("uds/a\nb", UdsRejectReason::BadFile),
            ("uds/mesh.sock", UdsRejectReason::BadFile),
            ("other/app.sock", UdsRejectReason::VolumeNotDeclared),
            ("tmp/app.sock", UdsRejectReason::NotCsi),
        ] {
            assert_eq!(resolve_request(request), Err(reason), "{request:?}");
        }
        let two = [volumes(), volumes()].concat();
        assert_eq!(resolve(Path::new(ROOT), Some(&pod()), &two, "uds/a"), Err(UdsRejectReason::MultipleVolumes));
        assert_eq!(resolve(Path::new(ROOT), None, &volumes(), "uds/a"), Err(UdsRejectReason::NoUid));
    }

    #[test]
    fn limits_file_name_by_root_length() {
        assert_eq!(MAX_FILE_NAME_LEN, 54);
        let file = |length: usize| format!("{}/{}", "v".repeat(63), "f".repeat(length));
        assert!(check_request(&file(54)).is_ok());
        assert_eq!(check_request(&file(55)), Err(UdsRejectReason::PathTooLong));
        let long = [Volume { name: "v".repeat(63), is_csi: true }];
        let resolve_under = |root: &str, length| resolve(Path::new(root), Some(&pod()), &long, &file(length));
        assert_eq!(resolve_under(ROOT, 54).expect("fits").as_os_str().len(), MAX_SOCKET_PATH_LEN);
        assert_eq!(resolve_under(ROOT, 55), Err(UdsRejectReason::PathTooLong));
        assert!(resolve_under("/run/aether/uds2", 53).is_ok());
        assert_eq!(resolve_under("/run/aether/uds2", 54), Err(UdsRejectReason::PathTooLong));
    }

    #[test]
    fn reserves_prefix_for_egress_sockets() {
        let egress = SocketFile::for_egress("db.t.nova", 5432).expect("short");
        assert_eq!(egress.as_str(), "mesh.db.t.nova_5432.sock");
        assert!(egress.is_egress() && SocketFile::new(EGRESS_SOCKET).is_ok_and(|file| file.is_egress()));
        assert!(!SocketFile::new("mesh").expect("a name").is_egress());
        let longest = "h".repeat(MAX_FILE_NAME_LEN - "mesh._80.sock".len());
        assert!(SocketFile::for_egress(&longest, 80).is_some());
        assert_eq!(SocketFile::for_egress(&longest, 443), None);
    }

    #[test]
    fn prefers_annotation_then_first_policy() {
        let policies = [("b", "uds/b"), ("a", "uds/a"), ("c", "uds/c")];
        assert_eq!(select_request(Some("uds/own"), policies), Some((Origin::Annotation, "uds/own")));
        assert_eq!(select_request(None, policies), Some((Origin::Policy("a"), "uds/a")));
        assert_eq!(select_request(None, []), None);
    }
}
