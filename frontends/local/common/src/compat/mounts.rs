//! Parsers of mounts, in Docker's syntax. An anonymous volume has an empty name, and host paths are not resolved.

use std::path::Path;

use nova_model::spec::MountSpec;

use super::reasons::{Refusal, SettingError, invalid};
use super::values::{parse_bool, parse_size};

/// Options of `-v` that have no effect, as under Docker on Linux without SELinux.
const INERT_MOUNT_OPTIONS: [&str; 5] = ["z", "Z", "cached", "delegated", "consistent"];
/// Options of a tmpfs that change nothing of note. A container cannot create devices.
const INERT_TMPFS_OPTIONS: [&str; 8] = ["", "defaults", "dev", "nodev", "atime", "noatime", "nodiratime", "relatime"];
const ENGINE_SOCKETS: [&str; 4] = ["docker.sock", "docker.sock.raw", "podman.sock", "containerd.sock"];

/// Parses `[SOURCE:]TARGET[:OPTIONS]`, the value of `-v`.
pub fn parse_volume(text: &str) -> Result<MountSpec, SettingError> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, "rw"),
        [source, target] if !source.is_empty() => (source, target, "rw"),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err(invalid("expected SOURCE:TARGET, optionally followed by :ro or :rw")),
    };

    let mut mount = mount_at(target)?;
    if source.contains('/') || source.starts_with(['.', '~']) {
        mount.host_path = Some(source.to_owned());
    } else {
        mount.volume = Some(source.to_owned());
    }

    let options: Vec<_> = options.split(',').filter(|option| !INERT_MOUNT_OPTIONS.contains(option)).collect();
    for &option in &options {
        match option {
            "ro" if options.contains(&"rw") => return Err(invalid("ro conflicts with rw; remove one of them")),
            "ro" | "rw" => mount.read_only = option == "ro",
            "nocopy" => mount.nocopy = true,
            // Docker has no propagation for volumes.
            "shared" if mount.volume.is_some() => mount.shared = true,
            _ => apply_propagation(&mut mount, option).map_err(|_| unknown_option(option, "ro, rw or nocopy"))?,
        }
    }

    check_mount(&mount)?;
    Ok(mount)
}

/// Parses `TARGET[:OPTIONS]`, the value of `--tmpfs`.
pub fn parse_tmpfs(text: &str) -> Result<MountSpec, SettingError> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = mount_at(target)?;

    for option in options.split(',').filter(|option| !INERT_TMPFS_OPTIONS.contains(option)) {
        match option.split_once('=').unwrap_or((option, "")) {
            (flag @ ("ro" | "rw"), "") => mount.read_only = flag == "ro",
            (flag @ ("exec" | "noexec"), "") => mount.tmpfs.exec = flag == "exec",
            (flag @ ("suid" | "nosuid"), "") => mount.tmpfs.suid = flag == "suid",
            ("size", size) => mount.tmpfs.size = Some(parse_size(size)?),
            ("nr_inodes", count) => mount.tmpfs.nr_inodes = Some(parse_size(count)?),
            ("mode", mode) => mount.tmpfs.mode = Some(parse_mode(mode)?),
            ("uid", id) => mount.tmpfs.uid = Some(parse_id(id)?),
            ("gid", id) => mount.tmpfs.gid = Some(parse_id(id)?),
            _ => return Err(unknown_option(option, "size, mode, uid, gid, exec or ro")),
        }
    }

    Ok(mount)
}

/// Parses `type=TYPE,source=SOURCE,target=TARGET,...`, the value of `--mount`.
pub fn parse_mount(text: &str) -> Result<MountSpec, SettingError> {
    let mut mount = MountSpec::default();
    let mut kind = "volume";
    let mut source = "";
    let mut target = "";

    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "true")) {
            ("type", value) => kind = value,
            ("source" | "src", value) => source = value,
            ("target" | "destination" | "dst", value) => target = value,
            ("readonly" | "ro", value) => mount.read_only = parse_bool(value)?,
            ("bind-propagation", mode) => apply_propagation(&mut mount, mode)?,
            ("volume-nocopy", value) => mount.nocopy = parse_bool(value)?,
            ("volume-subpath", path) => mount.subpath = Some(path.to_owned()),
            ("tmpfs-size", size) => mount.tmpfs.size = Some(parse_size(size)?),
            ("tmpfs-mode", mode) => mount.tmpfs.mode = Some(parse_mode(mode)?),
            ("consistency", _) | ("volume-driver", "local") => {}
            (key, _) => return Err(unknown_option(key, "type, source, target or readonly")),
        }
    }

    mount.target = mount_at(target)?.target;
    match kind {
        "volume" => mount.volume = Some(source.to_owned()),
        "bind" if !source.is_empty() => mount.host_path = Some(source.to_owned()),
        "tmpfs" if source.is_empty() => {}
        _ => return Err(invalid("expected type=volume, type=bind with a source, or type=tmpfs without one")),
    }

    check_mount(&mount)?;
    Ok(mount)
}

/// Returns a mount without a source or options.
fn mount_at(target: &str) -> Result<MountSpec, SettingError> {
    if !target.starts_with('/') {
        return Err(invalid(format!("the target {target:?} must be an absolute path")));
    }
    Ok(MountSpec { target: target.to_owned(), ..MountSpec::default() })
}

/// Records a propagation mode. Every mount is private, so other modes only lead to a warning.
fn apply_propagation(mount: &mut MountSpec, mode: &str) -> Result<(), SettingError> {
    match mode {
        "" | "private" | "rprivate" => {}
        "shared" | "rshared" | "slave" | "rslave" => mount.wants_propagation = true,
        _ => return Err(unknown_option(mode, "rprivate")),
    }
    Ok(())
}

/// Refuses host paths that cannot be shared, by name, so that they need not exist. This only gives an early reason: the
/// node agent checks the files themselves.
pub fn check_mount(mount: &MountSpec) -> Result<(), Refusal> {
    let Some(source) = mount.shared_path().map(Path::new) else { return Ok(()) };
    let target = Path::new(&mount.target);

    if ENGINE_SOCKETS.iter().any(|name| source.ends_with(name) || target.ends_with(name)) {
        Err(Refusal::DockerSocket)
    } else if source.starts_with("/dev") {
        Err(Refusal::Devices)
    } else if source.starts_with("/proc") || source.starts_with("/sys") {
        Err(Refusal::KernelFiles)
    } else {
        Ok(())
    }
}

fn parse_mode(text: &str) -> Result<u32, SettingError> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| invalid(format!("{text:?} is not an octal mode, such as 1777")))
}

fn parse_id(text: &str) -> Result<u32, SettingError> {
    text.parse().map_err(|_| invalid(format!("{text:?} is not a numeric ID")))
}

fn unknown_option(option: &str, known: &str) -> SettingError {
    invalid(format!("the option {option:?} is not supported; use {known}"))
}
