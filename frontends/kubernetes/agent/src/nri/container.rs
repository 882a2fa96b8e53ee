//! Checks a container of a nova pod, and adds nova's mounts and variables to it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Component, Path};

use nova_agent::guest::SANDBOX_TRUST_DIR;
use nova_kube_api::names::CONTAINER_BIN_DIR;

use super::api::{Container, ContainerAdjustment, KeyValue, Mount};

/// A mount point directly under the root, so that the container cannot rename it and supply its own programs.
pub(super) const NOVA_DIR: &str = "/.nova";
const TRUST_DIR: &str = "/.nova/trust";
const JAVA_OPTIONS: &str = "JAVA_TOOL_OPTIONS";

/// The reason that a container cannot run under nova.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ContainerError {
    #[error("a privileged container could bypass the supervisor: remove securityContext.privileged")]
    Privileged,
    #[error("mount {0} could replace {NOVA_DIR}: use another mountPath")]
    ReservedPath(String),
    #[error("the jail of Kata's QEMU cannot reach the VFIO device {0}: remove it, or use another RuntimeClass")]
    Vfio(String),
}

/// Refuses a container that could leave the sandbox or replace nova's programs.
pub(super) fn admit(container: &Container) -> Result<(), ContainerError> {
    // NRI reports neither the flag nor capabilities, but containerd makes sysfs writable only for such a container. A
    // volume at /sys replaces that mount.
    let is_read_only_sysfs = |mount: &Mount| mount.kind == "sysfs" && mount.options.iter().any(|option| option == "ro");
    if !container.mounts.iter().any(is_read_only_sysfs) {
        return Err(ContainerError::Privileged);
    }

    if let Some(mount) = container.mounts.iter().find(|mount| is_reserved(Path::new(&mount.destination))) {
        return Err(ContainerError::ReservedPath(mount.destination.clone()));
    }
    Ok(())
}

/// Refuses a device that Kata would fail to hot-plug, with an error that does not name the cause.
pub(super) fn check_kata_devices(container: &Container) -> Result<(), ContainerError> {
    match container.linux.devices.iter().find(|device| device.path.starts_with("/dev/vfio/")) {
        Some(device) => Err(ContainerError::Vfio(device.path.clone())),
        None => Ok(()),
    }
}

/// Builds the adjustment. `export_dir` is the pod's directory on the host that becomes `/.nova`.
pub(super) fn adjust(container: &Container, ip: IpAddr, export_dir: &Path, bin_dir: &Path) -> ContainerAdjustment {
    let variables = trust_variables(container, export_dir).chain([("NOVA_WORKLOAD_IP".to_owned(), ip.to_string())]);

    ContainerAdjustment {
        mounts: vec![read_only(export_dir, NOVA_DIR), read_only(bin_dir, CONTAINER_BIN_DIR)],
        env: variables.map(|(key, value)| KeyValue { key, value }).collect(),
        ..ContainerAdjustment::default()
    }
}

fn is_reserved(destination: &Path) -> bool {
    let absolute = Path::new("/").join(destination);
    // Another container could rename `/.nova` in a volume at the root.
    absolute.starts_with(NOVA_DIR)
        || absolute == Path::new("/")
        || destination.components().any(|component| component == Component::ParentDir)
}

fn read_only(source: &Path, destination: &str) -> Mount {
    let options = ["bind", "ro", "nosuid", "nodev"].map(str::to_owned).into();
    Mount { destination: destination.into(), kind: "bind".into(), source: source.display().to_string(), options }
}

/// Returns the variables that name the interception CAs, if `nova-init` has installed any. The container's own win.
fn trust_variables(container: &Container, export_dir: &Path) -> impl Iterator<Item = (String, String)> {
    let json = std::fs::read(export_dir.join("trust/variables.json")).unwrap_or_default();
    let variables: BTreeMap<String, String> = serde_json::from_slice(&json).unwrap_or_default();

    variables.into_iter().filter_map(|(name, value)| {
        let value = value.replace(SANDBOX_TRUST_DIR, TRUST_DIR);
        match container.env.iter().rev().find_map(|variable| variable.strip_prefix(&name)?.strip_prefix('=')) {
            None => Some((name, value)),
            // The JVM uses the last value of a property.
            Some(own) if name == JAVA_OPTIONS => Some((name, format!("{value} {own}"))),
            Some(_) => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::super::api::LinuxDevice;
    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 5));

    fn with_mounts(sysfs_option: &str, volume: &str) -> Container {
        let sysfs = Mount {
            destination: "/sys".into(),
            kind: "sysfs".into(),
            options: vec![sysfs_option.into()],
            ..Mount::default()
        };
        Container {
            mounts: vec![sysfs, Mount { destination: volume.into(), ..Mount::default() }],
            ..Container::default()
        }
    }

    #[test]
    fn refuses_privileged_container() {
        assert_eq!(admit(&with_mounts("ro", "/data")), Ok(()));
        assert_eq!(admit(&with_mounts("rw", "/data")), Err(ContainerError::Privileged));
        assert_eq!(admit(&Container::default()), Err(ContainerError::Privileged));
    }

    #[test]
    fn refuses_vfio_under_kata() {
        let mut container = Container::default();
        container.linux.devices.push(LinuxDevice { path: "/dev/block-volume".into() });
        assert_eq!(check_kata_devices(&container), Ok(()));

        container.linux.devices.push(LinuxDevice { path: "/dev/vfio/7".into() });
        assert_eq!(check_kata_devices(&container), Err(ContainerError::Vfio("/dev/vfio/7".into())));
    }

    #[test]
    fn refuses_mounts_in_nova_dir() {
        for path in ["/", "//.", "/.nova", ".nova/bin", "//./.nova/bin/nova-shim", "/tmp/../.nova"] {
            assert_eq!(admit(&with_mounts("ro", path)), Err(ContainerError::ReservedPath(path.into())));
        }
        assert_eq!(admit(&with_mounts("ro", "/.novalet")), Ok(()));
    }

    #[test]
    fn keeps_own_trust_variables() {
        let dir = tempfile::tempdir().unwrap();
        let container =
            Container { env: vec!["PIP_CERT=/own".into(), "JAVA_TOOL_OPTIONS=-X".into()], ..Default::default() };
        let variables = || -> Vec<String> {
            let env = adjust(&container, IP, dir.path(), dir.path()).env;
            env.iter().map(|variable| format!("{}={}", variable.key, variable.value)).collect()
        };
        assert_eq!(variables(), ["NOVA_WORKLOAD_IP=10.0.0.5"]);

        let json = r#"{"JAVA_TOOL_OPTIONS": "-D", "PIP_CERT": "x", "PIP": "/run/nova/trust/bundle.pem"}"#;
        std::fs::create_dir(dir.path().join("trust")).unwrap();
        std::fs::write(dir.path().join("trust/variables.json"), json).unwrap();
        assert_eq!(
            variables(),
            ["JAVA_TOOL_OPTIONS=-D -X", "PIP=/.nova/trust/bundle.pem", "NOVA_WORKLOAD_IP=10.0.0.5"]
        );
    }
}
