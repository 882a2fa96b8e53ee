//! The steps that `nova run`, Compose, builds and the Docker API share to put a workload together and run it.
//!
//! ```text
//! settings + AccessRequest --> Draft --create--> NewWorkload --LocalNode::boot--> running workload
//! ```
//!
//! Nothing here prints. Warnings and progress go to the [`Callbacks`] of a [`LocalNode`].

mod access;
mod create;
mod draft;
pub mod emulation;
pub mod exposure;
mod grant;
mod lifecycle;
pub mod limits;
pub mod network;
mod node;
mod note;
mod parallel;
mod preset;
pub mod secret;
mod validate;
pub mod values;

pub use self::access::{AccessRequest, SecretValues};
pub use self::create::{NewWorkload, apply_image, check_host, check_tools, create, create_host_paths};
pub use self::draft::{Draft, MIN_DISTINCT_SECRET_LEN};
pub use self::grant::{GRANT_EXAMPLES, parse_allow, parse_grant, parse_ignored_host};
pub use self::lifecycle::{check_boot, out_of_memory};
pub use self::node::{Callbacks, LocalNode};
pub use self::note::Note;
pub use self::parallel::in_parallel;
pub use self::preset::Preset;
pub use self::validate::validate;
