//! Fills the [image store](nova_images::store) from registries, OCI layouts and the archives of `docker save`.
//!
//! ```text
//! pull --+--> remote --> registry --> transport --+--> import --> store
//!        +--> local ------------------------------+
//! ```
//!
//! Every source is untrusted. Start at [`Puller`].

mod error;
mod import;
mod local;
mod login;
mod names;
mod progress;
mod pull;
mod registry;
mod remote;
mod retry;
mod tls;
mod transport;

pub use self::error::{
    ArchiveError, ContentError, ImageError, NameError, PlatformError, PullError, PullErrorKind, RegistryError, describe,
};
pub use self::import::{decompress, parse_platform, sha256};
pub use self::local::{spool, spool_decompressed};
pub use self::login::Login;
pub use self::names::{find_by_id, parse_tag, source, stored_name, tag};
pub use self::progress::{NoProgress, PullEvent, PullProgress};
pub use self::pull::{PullPolicy, PulledImage, Puller, import_untrusted, pull_from_registry};
pub use self::remote::parse_name;
pub use self::transport::TransportError;
