//! The treatment of each key of `HostConfig`. An unknown key may be a restriction, so it is refused.

use nova_local::compat::{self, Ignored, Refusal};
use serde_json::Value;

use super::json::is_set;
use crate::error::{ApiError, Result};

pub(super) const UNKNOWN: &str = "nova does not support this setting: remove it";

enum Support {
    /// It takes effect, or asks for the behaviour that every container has.
    Full,
    Ignored(Ignored),
    Refused(Refusal),
    Unknown,
}

/// Fails for a setting that nova cannot honor, and adds a warning for each that has no effect.
pub(super) fn check(host_config: &Value, warnings: &mut Vec<String>) -> Result<()> {
    for (key, value) in host_config.as_object().into_iter().flatten().filter(|(_, value)| is_set(value)) {
        match classify(key, value) {
            Support::Full => {}
            Support::Ignored(reason) => warnings.push(format!("{key} {reason}")),
            Support::Refused(reason) => return Err(ApiError::field(key, reason)),
            Support::Unknown => return Err(ApiError::field(key, UNKNOWN)),
        }
    }

    Ok(())
}

fn classify(key: &str, value: &Value) -> Support {
    let text = value.as_str().unwrap_or_default();
    match key {
        "NetworkMode" if text == "host" => Support::Refused(Refusal::HostNetwork),
        "NetworkMode" if text.starts_with("container:") => Support::Refused(Refusal::SharedNamespace),

        "Annotations" | "AutoRemove" | "Binds" | "CapAdd" | "CapDrop" | "ConsoleSize" | "ContainerIDFile"
        | "CpuPeriod" | "CpuQuota" | "ExtraHosts" | "GroupAdd" | "Init" | "Links" | "Memory" | "Mounts"
        | "NanoCpus" | "NetworkMode" | "PidsLimit" | "PortBindings" | "PublishAllPorts" | "ReadonlyRootfs"
        | "RestartPolicy" | "SecurityOpt" | "ShmSize" | "Sysctls" | "Tmpfs" | "Ulimits" | "VolumesFrom" => {
            Support::Full
        }
        "Isolation" if text == "default" => Support::Full,
        "Runtime" if matches!(text, "runc" | "crun") => Support::Full,
        "VolumeDriver" if text == "local" => Support::Full,
        "MemorySwappiness" if *value == -1 => Support::Full,

        "CgroupnsMode" | "IpcMode" | "PidMode" | "UTSMode" | "UsernsMode" => match compat::check_namespace(text) {
            Ok(()) => Support::Full,
            Err(refusal) => Support::Refused(refusal),
        },

        "BlkioWeight" | "BlkioWeightDevice" | "CpuShares" => Support::Ignored(Ignored::Weight),
        "Dns" | "DnsOptions" | "DnsSearch" => Support::Ignored(Ignored::Dns),
        "LogConfig" => Support::Ignored(Ignored::Logging),
        "MemoryReservation" => Support::Ignored(Ignored::MemoryReservation),
        "MemorySwap" | "MemorySwappiness" => Support::Ignored(Ignored::Swap),
        "OomKillDisable" | "OomScoreAdj" => Support::Ignored(Ignored::Oom),

        "Privileged" => Support::Refused(Refusal::Privileged),
        "Devices" | "DeviceCgroupRules" | "DeviceRequests" => Support::Refused(Refusal::Devices),
        "CpusetCpus" | "CpusetMems" => Support::Refused(Refusal::CpuSet),
        "Cgroup" | "CgroupParent" => Support::Refused(Refusal::CgroupParent),
        "StorageOpt" => Support::Refused(Refusal::StorageLimit),
        _ if key.starts_with("BlkioDevice") => Support::Refused(Refusal::IoLimit),
        _ => Support::Unknown,
    }
}
