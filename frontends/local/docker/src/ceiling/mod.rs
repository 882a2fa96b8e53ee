//! The most that the requests to a server can get.

mod access;
mod limits;
mod ports;
mod registries;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nova_local_api::WorkloadSpec;
use nova_proto::spec::{MountSpec, Runtime};

pub use self::access::Access;
pub use self::limits::Limits;
pub use self::ports::PublishRange;
pub(crate) use self::ports::assign_addresses;
pub use self::registries::RegistryScope;
use crate::error::{ApiError, Result};

/// The flags of `nova serve`.
#[derive(Default)]
pub struct Ceiling {
    /// The grants and secrets of a container that does not decline them.
    pub access: Access,
    /// The host paths that containers may mount, in whole or in part.
    pub shares: Vec<Share>,
    /// The host addresses that containers may publish on. The first is the default.
    pub publish: Vec<PublishRange>,
    /// The weakest isolation, and the default.
    pub isolation: Runtime,
    /// Whether microVMs may be emulated.
    pub allows_emulation: bool,
    /// Whether microVMs may ask for user namespaces, as builds do.
    pub allows_nested: bool,
    /// The limits of each container and build.
    pub limits: Limits,
    /// The number of containers that may exist at once, running or not.
    pub max_containers: usize,
    /// The repositories that may be pulled anonymously.
    pub registries: Vec<RegistryScope>,
    /// The repositories that may be pulled with credentials.
    pub logins: Vec<RegistryScope>,
    /// The normalized names of the user's own images that requests may use.
    pub images: BTreeSet<String>,
}

/// A host path that containers may mount.
pub struct Share {
    /// An absolute path without symlinks.
    pub path: PathBuf,
    /// Whether its mounts must be read-only.
    pub read_only: bool,
}

impl Ceiling {
    /// Fails if `workload` has more than this ceiling allows.
    pub(crate) fn check(&self, workload: &WorkloadSpec) -> Result<()> {
        self.check_isolation(workload)?;
        self.access.check(workload)?;
        self.limits.check(&workload.guest, self.isolation)?;

        for mount in &workload.guest.mounts {
            self.check_mount(mount)?;
        }
        for port in &workload.published {
            ports::check(&self.publish, port.listen)?;
        }
        Ok(())
    }

    /// Returns whether requests may create or change files at a path without symlinks.
    pub(crate) fn is_writable(&self, real: &Path) -> bool {
        self.shares.iter().any(|share| !share.read_only && real.starts_with(&share.path))
    }

    /// Returns whether a path without symlinks is in a share.
    pub(crate) fn is_readable(&self, real: &Path) -> bool {
        self.shares.iter().any(|share| real.starts_with(&share.path))
    }

    fn check_isolation(&self, workload: &WorkloadSpec) -> Result<()> {
        let flag = if workload.runtime() == Runtime::Container && self.isolation != Runtime::Container {
            "--isolation container"
        } else if workload.guest.options.nested && !self.allows_nested {
            "--nested"
        } else if workload.guest.allow_emulation && !self.allows_emulation {
            "--allow-emulation"
        } else {
            return Ok(());
        };
        Err(ApiError::forbidden(format!("the container needs `nova serve {flag}`")))
    }

    fn check_mount(&self, mount: &MountSpec) -> Result<()> {
        let Some(path) = mount.shared_path() else { return Ok(()) };
        if !self.is_readable(path.as_ref()) {
            return Err(not_shared(path));
        }
        if !mount.read_only && !self.is_writable(path.as_ref()) {
            return Err(ApiError::forbidden(format!("`nova serve` shares {path:?} read-only: mount it with :ro")));
        }
        Ok(())
    }
}

/// Returns the error for a path outside the shares. It is the same whether or not the path exists.
pub(crate) fn not_shared(path: &str) -> ApiError {
    ApiError::forbidden(format!("cannot mount {path:?}: it must be within a directory of `nova serve --share`"))
}
