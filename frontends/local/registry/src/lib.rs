//! Fills the [image store](nova_images::store) from registries, OCI layouts and the archives of `docker save`.
//!
//! ```text
//! pull --+--> remote --> registry --> transport --+--> import --> unpack --> store
//!        +--> local ------------------------------+
//! ```
//!
//! Every source is untrusted, so layers are [unpacked in a jail](unpack). Start at [`Puller`].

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
pub mod unpack;

pub use self::error::{ArchiveError, ContentError, ImageError, NameError, PlatformError, PullError, RegistryError};
pub use self::import::parse_platform;
pub use self::names::{find_by_id, stored_name, tag};
pub use self::progress::{PullEvent, PullProgress};
pub use self::pull::{PullPolicy, PulledImage, Puller};
pub use self::transport::TransportError;
