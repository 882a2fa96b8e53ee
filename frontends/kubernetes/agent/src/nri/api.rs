//! The fields of ttrpc's `request.proto` and NRI 0.11's `api.proto` that the plugin uses.
//!
//! Only containers of nova pods are decoded in full, so that no other pod can fail on text that is not UTF-8.

use std::collections::BTreeMap;

use prost::Message;

pub(super) const RUN_POD_SANDBOX: i32 = 1;
pub(super) const STOP_POD_SANDBOX: i32 = 2;
pub(super) const CREATE_CONTAINER: i32 = 4;
pub(super) const START_CONTAINER: i32 = 6;
pub(super) const VALIDATE_CONTAINER_ADJUSTMENT: i32 = 14;

/// Defines messages as lists of `tag: prost attribute => field`.
macro_rules! messages {
    ($($name:ident { $($tag:tt: $($kind:meta),+ => $field:ident: $type:ty,)* })*) => {$(
        #[derive(Clone, PartialEq, Message)]
        pub(crate) struct $name {
            $(#[prost($($kind,)+ tag = $tag)] pub(crate) $field: $type,)*
        }
    )*};
}

messages! {
    Request {
        1: string => service: String,
        2: string => method: String,
        3: bytes => payload: Vec<u8>,
        4: int64 => timeout_nano: i64,
    }
    Response {
        1: message, optional => status: Option<Status>,
        2: bytes => payload: Vec<u8>,
    }
    Status {
        1: int32 => code: i32,
        2: string => message: String,
    }
    RegisterPluginRequest {
        1: string => plugin_name: String,
        2: string => plugin_idx: String,
    }
    ConfigureResponse {
        2: int32 => events: i32,
    }
    SynchronizeRequest {
        1: message, repeated => pods: Vec<PodSandbox>,
        2: message, repeated => containers: Vec<ContainerSummary>,
        3: bool => more: bool,
    }
    SynchronizeResponse {
        2: bool => more: bool,
    }
    StateChangeEvent {
        1: int32 => event: i32,
        2: message, required => pod: PodSandbox,
        3: bytes => container: Vec<u8>,
    }
    CreateContainerRequest {
        1: message, required => pod: PodSandbox,
        2: bytes => container: Vec<u8>,
    }
    CreateContainerResponse {
        1: message, required => adjust: ContainerAdjustment,
    }
    PodSandbox {
        1: string => id: String,
        2: string => name: String,
        3: string => uid: String,
        4: string => namespace: String,
        7: string => runtime_handler: String,
        8: message, required => linux: LinuxPodSandbox,
        9: uint32 => pid: u32,
        10: string, repeated => ips: Vec<String>,
    }
    LinuxPodSandbox {
        3: string => cgroup_parent: String,
        5: message, repeated => namespaces: Vec<LinuxNamespace>,
    }
    LinuxNamespace {
        1: string => kind: String,
        2: string => path: String,
    }
    Container {
        3: string => name: String,
        6: btree_map = "string, string" => annotations: BTreeMap<String, String>,
        7: string, repeated => args: Vec<String>,
        8: string, repeated => env: Vec<String>,
        9: message, repeated => mounts: Vec<Mount>,
        11: message, required => linux: LinuxContainer,
    }
    // The fields of `Container` that hold no text from the pod or its image.
    ContainerSummary {
        2: string => pod_sandbox_id: String,
        11: message, required => linux: LinuxContainer,
        12: uint32 => pid: u32,
    }
    LinuxContainer {
        2: message, repeated => devices: Vec<LinuxDevice>,
        3: message, required => resources: LinuxResources,
        7: message, optional => seccomp_profile: Option<SecurityProfile>,
    }
    LinuxDevice {
        1: string => path: String,
    }
    LinuxResources {
        7: message, repeated => devices: Vec<LinuxDeviceCgroup>,
    }
    LinuxDeviceCgroup {
        1: bool => allow: bool,
        2: string => kind: String,
    }
    SecurityProfile {
        1: int32 => profile_type: i32,
    }
    Mount {
        1: string => destination: String,
        2: string => kind: String,
        3: string => source: String,
        4: string, repeated => options: Vec<String>,
    }
    ContainerAdjustment {
        3: message, repeated => mounts: Vec<Mount>,
        4: message, repeated => env: Vec<KeyValue>,
        5: message, optional => hooks: Option<Hooks>,
        6: message, optional => linux: Option<LinuxContainerAdjustment>,
        9: string, repeated => args: Vec<String>,
    }
    Hooks {
        2: message, repeated => create_runtime: Vec<Hook>,
    }
    Hook {
        1: string => path: String,
        2: string, repeated => args: Vec<String>,
    }
    KeyValue {
        1: string => key: String,
        2: string => value: String,
    }
    LinuxContainerAdjustment {
        6: message, required => seccomp_policy: LinuxSeccomp,
    }
    LinuxSeccomp {
        1: string => default_action: String,
        3: string, repeated => architectures: Vec<String>,
        7: message, repeated => syscalls: Vec<LinuxSyscall>,
    }
    // Never add `errno_ret`: containerd 2.2 dereferences a nil pointer when it is set.
    LinuxSyscall {
        1: string, repeated => names: Vec<String>,
        2: string => action: String,
        4: message, repeated => args: Vec<LinuxSeccompArg>,
    }
    LinuxSeccompArg {
        1: uint32 => index: u32,
        2: uint64 => value: u64,
        3: uint64 => value_two: u64,
        4: string => op: String,
    }
}
