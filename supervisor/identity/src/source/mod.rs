//! SVID sources, selected by `[identity] source`.
//!
//! Each source has a submodule and a variant of [`IdentityConfig`].

mod dev;
mod files;
mod spire;

use std::sync::Arc;

use nova_supervisor_config::IdentityConfig;

pub use self::dev::DevSource;
pub use self::files::FilesSource;
pub use self::spire::{SpireSource, SpireTiming};
use crate::{DevCa, IdentityError, IdentitySource, TrustDomain};

/// Starts the configured source, failing if its input is unusable. `is_dev` is whether the node is in dev mode.
pub fn open_source(
    config: &IdentityConfig,
    is_dev: bool,
    dev_ca: impl FnOnce() -> Result<DevCa, IdentityError>,
) -> Result<Arc<dyn IdentitySource>, IdentityError> {
    Ok(match config {
        IdentityConfig::Dev { .. } => Arc::new(DevSource::new(is_dev, dev_ca()?)?),
        IdentityConfig::Files { dir, trust_domain } => {
            Arc::new(FilesSource::open(dir, TrustDomain::new(trust_domain)?)?)
        }
        IdentityConfig::Spire(config) => Arc::new(SpireSource::new(config.clone(), SpireTiming::default())?),
    })
}
