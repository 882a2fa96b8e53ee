//! Strict validation of kubelet requests before any action is taken. Error messages include a remedy, since they appear
//! in the pod's events.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use nova_proto::ids::PodUid;
use tonic::Status;

use crate::wire::csi::volume_capability::AccessType;
use crate::wire::csi::volume_capability::access_mode::Mode;
use crate::wire::csi::{NodePublishVolumeRequest, VolumeCapability};

const POD_UID: &str = "csi.storage.k8s.io/pod.uid";
const EPHEMERAL: &str = "csi.storage.k8s.io/ephemeral";
/// Volume context keys set by the kubelet. Any other key comes from the pod's author and is rejected.
const KUBELET_KEYS: [&str; 5] = [
    POD_UID,
    EPHEMERAL,
    "csi.storage.k8s.io/pod.name",
    "csi.storage.k8s.io/pod.namespace",
    "csi.storage.k8s.io/serviceAccount.name",
];

/// An invalid request from the kubelet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("a request needs both volume_id and target_path")]
    MissingTarget,
    #[error(
        "{path:?} is not a pod volume path under {}; --kubelet-root must be this kubelet's root directory",
        pods.display()
    )]
    InvalidTarget { path: String, pods: PathBuf },
    #[error("remove {0:?} from the volume's `volumeAttributes`: this driver takes none")]
    UnknownAttribute(String),
    #[error(
        "this driver supports inline volumes only (`csi:` in the pod spec), and its CSIDriver object needs \
         `podInfoOnMount: true`"
    )]
    NotInline,
    #[error("the request is for the pod {requested:?}, but its target_path belongs to {owner}")]
    WrongPod { requested: String, owner: PodUid },
    #[error("remove `readOnly: true` from the volume: the app creates its socket there")]
    ReadOnly,
    #[error("remove `nodePublishSecretRef` from the volume: this driver takes no secrets")]
    Secrets,
    #[error("a request needs a volume_capability")]
    MissingCapability,
    #[error("this driver does not support block volumes")]
    Block,
    #[error("remove `fsType` from the volume: this driver chooses the file system and mount options")]
    MountOptions,
    #[error("this driver supports only writable single-node volumes")]
    AccessMode,
    #[error(
        "the pod has no group for its socket: set `securityContext.fsGroup` in its spec, for example to the app's group"
    )]
    MissingGroup,
    #[error("`securityContext.fsGroup` is {0:?}, which is not a valid GID")]
    InvalidGroup(String),
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// A validated publish request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Volume {
    pub(crate) target: Target,
    /// The pod's `fsGroup`.
    pub(crate) gid: u32,
}

/// A validated target path: `<kubelet>/pods/<uid>/volumes/kubernetes.io~csi/<volume>/mount`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) pod: PodUid,
    pub(crate) path: PathBuf,
}

impl Volume {
    /// Validates a request from the kubelet whose root directory is `kubelet`.
    pub(crate) fn parse(kubelet: &Path, request: &NodePublishVolumeRequest) -> Result<Self, RequestError> {
        let target = Target::parse(kubelet, &request.volume_id, &request.target_path)?;
        check_context(&request.volume_context, &target.pod)?;

        if request.readonly {
            return Err(RequestError::ReadOnly);
        }
        if !request.secrets.is_empty() {
            return Err(RequestError::Secrets);
        }

        let gid = mount_gid(request.volume_capability.as_ref())?;
        Ok(Self { target, gid })
    }
}

impl Target {
    pub(crate) fn parse(kubelet: &Path, volume_id: &str, path: &str) -> Result<Self, RequestError> {
        if volume_id.is_empty() || path.is_empty() {
            return Err(RequestError::MissingTarget);
        }

        let pods = kubelet.join("pods");
        let relative = Path::new(path).strip_prefix(&pods).ok().and_then(Path::to_str).unwrap_or_default();
        let parts: Vec<&str> = relative.split('/').collect();
        let pod = match parts.as_slice() {
            [pod, "volumes", "kubernetes.io~csi", volume, "mount"] if is_volume_name(volume) => PodUid::new(*pod).ok(),
            _ => None,
        };

        let pod = pod.ok_or_else(|| RequestError::InvalidTarget { path: path.to_owned(), pods })?;
        Ok(Self { pod, path: path.into() })
    }

    /// Returns whether `path` is a target path of `pod` under any kubelet root.
    pub(crate) fn belongs_to(path: &Path, pod: &PodUid) -> bool {
        let mut parts = path.iter().rev();
        let [last, _volume, kind, volumes, owner] =
            std::array::from_fn(|_| parts.next().and_then(|part| part.to_str()));
        last == Some("mount")
            && kind == Some("kubernetes.io~csi")
            && volumes == Some("volumes")
            && owner == Some(pod.as_str())
    }
}

/// Returns whether `name` has the length and characters of a DNS label, as volume names do.
fn is_volume_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn check_context(context: &HashMap<String, String>, pod: &PodUid) -> Result<(), RequestError> {
    if let Some(other) = context.keys().find(|key| !KUBELET_KEYS.contains(&key.as_str())) {
        return Err(RequestError::UnknownAttribute(other.clone()));
    }
    if context.get(EPHEMERAL).map(String::as_str) != Some("true") {
        return Err(RequestError::NotInline);
    }

    match context.get(POD_UID) {
        Some(uid) if uid == pod.as_str() => Ok(()),
        uid => Err(RequestError::WrongPod { requested: uid.cloned().unwrap_or_default(), owner: pod.clone() }),
    }
}

/// Validates the volume capability and returns the volume's GID.
fn mount_gid(capability: Option<&VolumeCapability>) -> Result<u32, RequestError> {
    let capability = capability.ok_or(RequestError::MissingCapability)?;
    let Some(AccessType::Mount(mount)) = &capability.access_type else {
        return Err(RequestError::Block);
    };

    if !mount.fs_type.is_empty() || !mount.mount_flags.is_empty() {
        return Err(RequestError::MountOptions);
    }

    let mode = capability.access_mode.as_ref().map(|access| access.mode());
    if !matches!(mode, Some(Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter)) {
        return Err(RequestError::AccessMode);
    }
    if mount.volume_mount_group.is_empty() {
        return Err(RequestError::MissingGroup);
    }

    // `u32::MAX` is the invalid GID, -1.
    match mount.volume_mount_group.parse::<u32>() {
        Ok(gid) if gid != u32::MAX => Ok(gid),
        _ => Err(RequestError::InvalidGroup(mount.volume_mount_group.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::csi::volume_capability::{AccessMode, BlockVolume, MountVolume};

    const UID: &str = "0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";

    fn target(uid: &str, volume: &str) -> String {
        format!("/k/pods/{uid}/volumes/kubernetes.io~csi/{volume}/mount")
    }

    fn mount(group: &str) -> MountVolume {
        MountVolume { volume_mount_group: group.to_owned(), ..MountVolume::default() }
    }

    fn capability(access: AccessType, mode: Mode) -> Option<VolumeCapability> {
        Some(VolumeCapability { access_type: Some(access), access_mode: Some(AccessMode { mode: mode.into() }) })
    }

    fn request() -> NodePublishVolumeRequest {
        let context = [(POD_UID, UID), (EPHEMERAL, "true"), ("csi.storage.k8s.io/pod.name", "../../etc")];
        NodePublishVolumeRequest {
            volume_id: "csi-../../etc".to_owned(),
            target_path: target(UID, "uds"),
            volume_capability: capability(AccessType::Mount(mount("65532")), Mode::SingleNodeWriter),
            volume_context: context.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..NodePublishVolumeRequest::default()
        }
    }

    fn set_mount(request: &mut NodePublishVolumeRequest, mount: MountVolume) {
        request.volume_capability = capability(AccessType::Mount(mount), Mode::SingleNodeWriter);
    }

    fn parse_with(change: impl FnOnce(&mut NodePublishVolumeRequest)) -> Result<Volume, RequestError> {
        let mut request = request();
        change(&mut request);
        Volume::parse(Path::new("/k"), &request)
    }

    #[test]
    fn identifies_volume_by_pod_uid() {
        let volume = parse_with(|_| {}).unwrap();
        assert_eq!((volume.target.pod.as_str(), volume.gid), (UID, 65532));
        assert_eq!(parse_with(|request| request.volume_id = "other".to_owned()), Ok(volume));
        let root = parse_with(|request| set_mount(request, mount("0")));
        assert_eq!(root.unwrap().gid, 0, "GID 0 is valid");
    }

    #[test]
    fn rejects_invalid_requests_with_remedy() {
        type Change = fn(&mut NodePublishVolumeRequest);
        fn set_context(request: &mut NodePublishVolumeRequest, key: &str, value: &str) {
            request.volume_context.insert(key.to_owned(), value.to_owned());
        }

        let cases: [(&str, Change); 25] = [
            ("volume_id", |request| request.volume_id.clear()),
            ("target_path", |request| request.target_path.clear()),
            ("--kubelet-root", |request| request.target_path = "/etc".to_owned()),
            ("--kubelet-root", |request| request.target_path = target(UID, "..")),
            ("--kubelet-root", |request| request.target_path = target(UID, &"v".repeat(64))),
            ("--kubelet-root", |request| request.target_path = target("..", "uds")),
            ("--kubelet-root", |request| request.target_path = target(UID, "uds").replace("/mount", "/mount/..")),
            ("--kubelet-root", |request| request.target_path = target(UID, "uds").replace("csi", "empty-dir")),
            ("target_path belongs to", |request| request.target_path = target("another", "uds")),
            ("for the pod \"../x\"", |request| set_context(request, POD_UID, "../x")),
            ("for the pod \"\"", |request| drop(request.volume_context.remove(POD_UID))),
            ("inline volumes", |request| set_context(request, EPHEMERAL, "false")),
            ("podInfoOnMount", |request| request.volume_context.clear()),
            ("volumeAttributes", |request| set_context(request, "size", "1Gi")),
            ("volumeAttributes", |request| set_context(request, "csi.storage.k8s.io/serviceAccount.tokens", "{}")),
            ("readOnly", |request| request.readonly = true),
            ("nodePublishSecretRef", |request| drop(request.secrets.insert("key".to_owned(), "hidden".to_owned()))),
            ("volume_capability", |request| request.volume_capability = None),
            ("block", |request| {
                request.volume_capability = capability(AccessType::Block(BlockVolume {}), Mode::SingleNodeWriter);
            }),
            ("fsType", |request| set_mount(request, MountVolume { fs_type: "ext4".to_owned(), ..mount("1") })),
            ("mount options", |request| {
                set_mount(request, MountVolume { mount_flags: vec!["exec".to_owned()], ..mount("1") })
            }),
            ("writable", |request| {
                request.volume_capability = capability(AccessType::Mount(mount("1")), Mode::SingleNodeReaderOnly);
            }),
            ("securityContext.fsGroup", |request| set_mount(request, mount(""))),
            ("not a valid GID", |request| set_mount(request, mount("staff"))),
            ("not a valid GID", |request| set_mount(request, mount("4294967295"))),
        ];

        for (index, (expected, change)) in cases.into_iter().enumerate() {
            let error = parse_with(change).expect_err(expected).to_string();
            assert!(error.contains(expected) && !error.contains("hidden"), "{index}: {expected}: {error}");
        }
    }

    #[test]
    fn matches_targets_under_any_kubelet_root() {
        let pod = PodUid::new(UID).unwrap();
        assert!(Target::belongs_to(Path::new(&target(UID, "a")), &pod));
        assert!(Target::belongs_to(&Path::new("/var/lib").join(&target(UID, "b")[1..]), &pod));
        assert!(!Target::belongs_to(Path::new(&target("another", "a")), &pod));
        assert!(!Target::belongs_to(&Path::new("/run/aether/uds").join(UID), &pod));
        assert!(!Target::belongs_to(Path::new("mount"), &pod));
    }
}
