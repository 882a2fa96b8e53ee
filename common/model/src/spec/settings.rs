//! Validates Docker's settings in a pod's `guest` section.

use std::path::{Component, Path, PathBuf};

use nova_daemon::report::InvalidFieldError;
use nova_proto::container::{ContainerOptions, MountOptions, SysctlKind, TmpfsOptions};

use super::checker::{Checker, MAX_TEXT_LEN};
use super::types::MountSpec;
use crate::host::Host;
use crate::{MountSource, ValueError, parse_capability};

const MAX_ITEMS: usize = 256;

pub(super) fn check(c: &mut Checker, options: &ContainerOptions) {
    for (key, names) in [("cap_add", &options.cap_add), ("cap_drop", &options.cap_drop)] {
        c.list(key, names, MAX_ITEMS, |c, name, _| c.parse(key, name, "write CAP_CHOWN or ALL", canonical_capability));
    }

    c.count("group_add", options.group_add.len(), MAX_ITEMS);
    c.count("ulimits", options.ulimits.len(), MAX_ITEMS);
    for limit in options.ulimits.iter().filter(|limit| limit.soft > limit.hard) {
        c.fail("ulimits", format!("the soft limit of {} exceeds its hard limit", limit.name), "lower it");
    }

    c.list("extra_hosts", &options.extra_hosts, MAX_ITEMS, |c, host, _| {
        c.parse("name", &host.name, "use a name like db.test", Host::parse)
    });
    c.entries("sysctls", &options.sysctls, MAX_TEXT_LEN, |name, _| check_sysctl(name, options.nested));
}

pub(super) fn mount_options(c: &mut Checker, spec: &MountSpec, source: &MountSource) -> MountOptions {
    let has_volume_option = spec.shared || spec.nocopy || spec.subpath.is_some();
    if has_volume_option && !matches!(source, MountSource::Volume(_)) {
        c.fail("", "only a volume can have shared, nocopy or subpath", "remove the option");
    }
    if spec.tmpfs != TmpfsOptions::default() && *source != MountSource::Tmpfs {
        c.fail("tmpfs", "only a tmpfs can have tmpfs options", "remove them");
    }

    let subpath = spec.subpath.as_ref().and_then(|text| c.parse("subpath", text, "use a path like logs", subpath));
    MountOptions { nocopy: spec.nocopy, subpath, tmpfs: spec.tmpfs }
}

/// The guest compares names exactly, so another spelling would drop nothing.
fn canonical_capability(name: &str) -> Result<(), ValueError> {
    if parse_capability(name)? == name { Ok(()) } else { Err(ValueError::Syntax("upper case and the prefix CAP_")) }
}

fn check_sysctl(name: &str, is_nested: bool) -> Option<InvalidFieldError> {
    let cause = match SysctlKind::from_name(name) {
        None => "is not a sysctl of a network or IPC namespace",
        Some(SysctlKind::Ipc) if is_nested => "cannot be set in a nested container",
        Some(_) => return None,
    };
    Some(InvalidFieldError::new("sysctls", format!("{name:?} {cause}"), "remove it"))
}

fn subpath(text: &str) -> Result<PathBuf, ValueError> {
    let is_inside = Path::new(text).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
    if is_inside { Ok(text.into()) } else { Err(ValueError::Syntax("a relative path without ..")) }
}
