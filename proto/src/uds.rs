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
pub const MANAGED: &str = "aether.io/managed";
/// Longest path of a Unix socket, in bytes.
pub const SUN_PATH: usize = 107;
/// Length of the uid that Kubernetes gives a pod, in bytes.
pub const UID_LEN: usize = 36;
/// Longest file name below [`ROOT`], in bytes, whatever the volume is called.
pub const MAX_FILE: usize = SUN_PATH - ROOT.len() - 1 - UID_LEN - 1;
/// The socket in the folder of a pod on which its app calls out, over HTTP.
pub const CALL_SOCKET: &str = "mesh.sock";
/// How the names of all sockets begin on which apps call out. No app serves on such a one: who calls the app would then call out in its name.
const CALL_PREFIX: &str = "mesh.";

/// What a pod asks for: a file in one of its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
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
    pub is_carrier: bool,
}

/// Why a pod gets no delivery to a socket. Label of a metric, so the set is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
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

impl Reason {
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

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::error::Error for Reason {}

impl SocketFile {
    /// Takes one clean part of a path.
    ///
    /// # Errors
    /// [`Reason::BadFile`] for nothing, `.`, `..`, and names with a slash or a control character.
    pub fn new(name: &str) -> Result<Self, Reason> {
        if is_segment(name) { Ok(Self(name.to_owned())) } else { Err(Reason::BadFile) }
    }

    /// The socket on which an app calls one destination, whatever its client names. `None` if a path would be too long with it.
    #[must_use]
    pub fn to_call(host: &str, port: u16) -> Option<Self> {
        Self::new(&format!("{CALL_PREFIX}{host}_{port}.sock")).ok().filter(|file| file.0.len() <= MAX_FILE)
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether apps call out on a socket of this name; else it is one on which an app is called.
    #[must_use]
    pub fn is_to_call(&self) -> bool {
        self.0.starts_with(CALL_PREFIX)
    }
}

impl FromStr for Request {
    type Err = Reason;

    /// `<volume>/<file>`. Which volumes there are and how long a path may be is for [`resolve`] to say.
    fn from_str(text: &str) -> Result<Self, Reason> {
        let (volume, file) = text.split_once('/').ok_or(Reason::BadRequest)?;
        if !is_segment(volume) || file.contains('/') {
            return Err(Reason::BadRequest);
        }
        let file = SocketFile::new(file)?;
        if file.is_to_call() { Err(Reason::BadFile) } else { Ok(Self { volume: volume.to_owned(), file }) }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.volume, self.file.0)
    }
}

/// The socket that `request` means, for a pod with these volumes.
///
/// # Errors
/// The first reason why there is none.
pub fn resolve(root: &Path, pod: Option<&PodUid>, volumes: &[Volume], request: &str) -> Result<PathBuf, Reason> {
    if volumes.iter().filter(|volume| volume.is_carrier).count() > 1 {
        return Err(Reason::MultipleVolumes);
    }
    let pod = pod.ok_or(Reason::NoUid)?;
    let volume = request.split('/').next().unwrap_or_default();
    let parsed: Result<Request, Reason> = request.parse();
    if parsed == Err(Reason::BadRequest) {
        return Err(Reason::BadRequest);
    }
    match volumes.iter().find(|declared| declared.name == volume) {
        None => Err(Reason::VolumeNotDeclared),
        Some(Volume { is_carrier: false, .. }) => Err(Reason::NotCsi),
        Some(_) => socket_path(root, pod, &parsed?.file),
    }
}

/// The path of a pod's socket.
///
/// # Errors
/// [`Reason::PathTooLong`]: the kernel would not take it.
pub fn socket_path(root: &Path, pod: &PodUid, file: &SocketFile) -> Result<PathBuf, Reason> {
    let path = root.join(pod.as_str()).join(&file.0);
    if path.as_os_str().len() > SUN_PATH { Err(Reason::PathTooLong) } else { Ok(path) }
}

/// What is checked before there is a pod: that any pod with a volume of this name could have this socket below [`ROOT`].
///
/// # Errors
/// Why no pod could.
pub fn check_request(request: &str) -> Result<Request, Reason> {
    let request: Request = request.parse()?;
    if request.file.0.len() > MAX_FILE { Err(Reason::PathTooLong) } else { Ok(request) }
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
pub fn choose<'a>(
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
        vec![Volume { name: "uds".into(), is_carrier: true }, Volume { name: "tmp".into(), is_carrier: false }]
    }

    fn of(request: &str) -> Result<PathBuf, Reason> {
        resolve(Path::new(ROOT), Some(&pod()), &volumes(), request)
    }

    #[test]
    fn only_one_clean_name_in_the_volume_of_the_driver_is_a_socket() {
        assert_eq!(of("uds/app.sock"), Ok(Path::new(ROOT).join(pod().as_str()).join("app.sock")));
        for (request, reason) in [
            ("", Reason::BadRequest),
            ("uds", Reason::BadRequest),
            ("/app.sock", Reason::BadRequest),
            ("../app.sock", Reason::BadRequest),
            ("uds/a/app.sock", Reason::BadRequest),
            ("/uds/app.sock", Reason::BadRequest),
            ("uds/", Reason::BadFile),
            ("uds/.", Reason::BadFile),
            ("uds/..", Reason::BadFile),
            ("uds/a\0b", Reason::BadFile),
            ("uds/a\nb", Reason::BadFile),
            ("uds/mesh.sock", Reason::BadFile),
            ("other/app.sock", Reason::VolumeNotDeclared),
            ("tmp/app.sock", Reason::NotCsi),
        ] {
            assert_eq!(of(request), Err(reason), "{request:?}");
        }
        let two = [volumes(), volumes()].concat();
        assert_eq!(resolve(Path::new(ROOT), Some(&pod()), &two, "uds/a"), Err(Reason::MultipleVolumes));
        assert_eq!(resolve(Path::new(ROOT), None, &volumes(), "uds/a"), Err(Reason::NoUid));
    }

    #[test]
    fn a_name_may_have_54_bytes_and_less_below_a_longer_root() {
        assert_eq!(MAX_FILE, 54);
        let file = |length: usize| format!("{}/{}", "v".repeat(63), "f".repeat(length));
        assert!(check_request(&file(54)).is_ok());
        assert_eq!(check_request(&file(55)), Err(Reason::PathTooLong));
        let long = [Volume { name: "v".repeat(63), is_carrier: true }];
        let at = |root: &str, length| resolve(Path::new(root), Some(&pod()), &long, &file(length));
        assert_eq!(at(ROOT, 54).expect("fits").as_os_str().len(), SUN_PATH);
        assert_eq!(at(ROOT, 55), Err(Reason::PathTooLong));
        assert!(at("/run/aether/uds2", 53).is_ok());
        assert_eq!(at("/run/aether/uds2", 54), Err(Reason::PathTooLong));
    }

    #[test]
    fn the_sockets_on_which_apps_call_out_have_names_that_no_app_serves_on() {
        let to_call = SocketFile::to_call("db.t.nova", 5432).expect("short");
        assert_eq!(to_call.as_str(), "mesh.db.t.nova_5432.sock");
        assert!(to_call.is_to_call() && SocketFile::new(CALL_SOCKET).is_ok_and(|file| file.is_to_call()));
        assert!(!SocketFile::new("mesh").expect("a name").is_to_call());
        let longest = "h".repeat(MAX_FILE - "mesh._80.sock".len());
        assert!(SocketFile::to_call(&longest, 80).is_some());
        assert_eq!(SocketFile::to_call(&longest, 443), None);
    }

    #[test]
    fn the_annotation_counts_before_any_policy_and_of_policies_the_smallest_name() {
        let policies = [("b", "uds/b"), ("a", "uds/a"), ("c", "uds/c")];
        assert_eq!(choose(Some("uds/own"), policies), Some((Origin::Annotation, "uds/own")));
        assert_eq!(choose(None, policies), Some((Origin::Policy("a"), "uds/a")));
        assert_eq!(choose(None, []), None);
    }
}
