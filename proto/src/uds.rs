//! Delivery to an app's Unix socket: parses a pod's request and resolves it to a path on the node. Performs no I/O.
//!
//! ```text
//! request       <volume>/<file>           from a pod annotation, or the EndpointPolicy of its service
//! volume        a CSI driver volume       the only file system we control; symlinks in it are never followed
//! node path     <root>/<pod uid>/<file>   one directory per pod, regardless of the volume's name
//! ```
//!
//! The admission webhook, the node agent, the CSI plugin and the supervisor all use this module, so they cannot
//! disagree about a pod.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::ids::PodUid;

/// Default name of the CSI driver.
pub const DRIVER: &str = "csi.aether.io";
/// Default parent directory of the per-pod socket directories.
pub const ROOT: &str = "/run/aether/uds";
/// The pod annotation that requests delivery to a Unix socket.
pub const ANNOTATION: &str = "endpoint.aether.io/uds-socket";
/// The label that marks a pod as part of the mesh. The annotation is ignored unless this label is `true`.
pub const MANAGED_LABEL: &str = "aether.io/managed";
/// Maximum length of a Unix socket path in bytes (`sun_path` without the terminating NUL).
pub const MAX_SOCKET_PATH_LEN: usize = 107;
/// Length of a Kubernetes pod UID, in bytes.
pub const UID_LEN: usize = 36;
/// Maximum length of a socket file name under [`ROOT`], in bytes. Independent of the volume name.
pub const MAX_FILE_NAME_LEN: usize = MAX_SOCKET_PATH_LEN - ROOT.len() - 1 - UID_LEN - 1;
/// The socket in a pod's directory on which its app makes outbound HTTP calls.
pub const EGRESS_SOCKET: &str = "mesh.sock";
/// Name prefix reserved for egress sockets. Apps may not serve on one, because their callers could then make outbound
/// calls with the app's identity.
const EGRESS_PREFIX: &str = "mesh.";

/// A pod's request for delivery to a socket in one of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SocketRequest {
    /// The volume's name in the pod spec.
    pub volume: String,
    /// The socket's file name within the volume.
    pub file: SocketFile,
}

/// A socket file name: a single, validated path segment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketFile(String);

/// A volume declared by a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The volume's name in the pod spec.
    pub name: String,
    /// Whether the volume is provisioned by the CSI driver.
    pub is_csi: bool,
}

/// The reason a pod's socket request was rejected. A closed set, used as a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UdsRejectReason {
    /// Socket delivery is disabled on this node.
    Disabled,
    /// The pod has more than one CSI driver volume.
    MultipleVolumes,
    /// The pod's UID is unknown.
    NoUid,
    /// The request is not of the form `<volume>/<file>`.
    BadRequest,
    /// The pod declares no volume with this name.
    VolumeNotDeclared,
    /// The volume is not provisioned by the CSI driver, so symlinks in it could point anywhere.
    NotCsi,
    /// The file name is not a single path segment, or is reserved for egress sockets.
    BadFile,
    /// The socket path would exceed the kernel's limit.
    PathTooLong,
    /// The pod is a virtual machine, so its sockets are in the guest kernel and unreachable from the node.
    RuntimeMismatch,
}

impl UdsRejectReason {
    /// All variants. Used to initialize every counter to zero.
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

    /// Returns the reason code.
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
    /// Validates `name` as a single path segment.
    ///
    /// # Errors
    /// Returns [`UdsRejectReason::BadFile`] if `name` is empty, `.` or `..`, or contains a slash or a control
    /// character.
    pub fn new(name: &str) -> Result<Self, UdsRejectReason> {
        if is_segment(name) { Ok(Self(name.to_owned())) } else { Err(UdsRejectReason::BadFile) }
    }

    /// Returns the egress socket dedicated to `host:port`, or `None` if its path would be too long.
    ///
    /// Calls on this socket reach that destination regardless of the host that the client names.
    pub fn for_egress(host: &str, port: u16) -> Option<Self> {
        Self::new(&format!("{EGRESS_PREFIX}{host}_{port}.sock")).ok().filter(|file| file.0.len() <= MAX_FILE_NAME_LEN)
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` if apps make outbound calls on this socket, `false` if an app serves on it.
    pub fn is_egress(&self) -> bool {
        self.0.starts_with(EGRESS_PREFIX)
    }
}

impl FromStr for SocketRequest {
    type Err = UdsRejectReason;

    /// Parses `<volume>/<file>`. [`resolve`] checks the volume and the path length.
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

/// Resolves `request` to a socket path for a pod with the given volumes.
///
/// # Errors
/// Returns the first reason that applies.
pub fn resolve(
    root: &Path,
    pod: Option<&PodUid>,
    volumes: &[Volume],
    request: &str,
) -> Result<PathBuf, UdsRejectReason> {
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

/// Returns the node path of a pod's socket.
///
/// # Errors
/// Returns [`UdsRejectReason::PathTooLong`] if the path does not fit in `sun_path`.
pub fn socket_path(root: &Path, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, UdsRejectReason> {
    let path = root.join(pod.as_str()).join(&file.0);
    if path.as_os_str().len() > MAX_SOCKET_PATH_LEN { Err(UdsRejectReason::PathTooLong) } else { Ok(path) }
}

/// Validates a request before a pod exists: checks its syntax and that the path would fit under [`ROOT`].
pub fn check_request(request: &str) -> Result<SocketRequest, UdsRejectReason> {
    let request: SocketRequest = request.parse()?;
    if request.file.0.len() > MAX_FILE_NAME_LEN { Err(UdsRejectReason::PathTooLong) } else { Ok(request) }
}

/// The source of a socket request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin<'a> {
    /// The pod's own annotation.
    Annotation,
    /// The named `EndpointPolicy`, which applies to the whole service.
    Policy(&'a str),
}

/// Selects the request that applies to a pod: its annotation, or else the policy whose name sorts first.
///
/// `policies` yields `(name, request)` pairs.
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
        PodUid::new("0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c").unwrap()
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
        assert_eq!(resolve_under(ROOT, 54).unwrap().as_os_str().len(), MAX_SOCKET_PATH_LEN);
        assert_eq!(resolve_under(ROOT, 55), Err(UdsRejectReason::PathTooLong));
        assert!(resolve_under("/run/aether/uds2", 53).is_ok());
        assert_eq!(resolve_under("/run/aether/uds2", 54), Err(UdsRejectReason::PathTooLong));
    }

    #[test]
    fn reserves_prefix_for_egress_sockets() {
        let egress = SocketFile::for_egress("db.t.nova", 5432).unwrap();
        assert_eq!(egress.as_str(), "mesh.db.t.nova_5432.sock");
        assert!(egress.is_egress() && SocketFile::new(EGRESS_SOCKET).is_ok_and(|file| file.is_egress()));
        assert!(!SocketFile::new("mesh").unwrap().is_egress());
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
