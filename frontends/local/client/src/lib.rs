//! The steps in which `nova run` puts a workload together and runs it.
//!
//! ```text
//! settings + AccessRequest --> Draft --create--> NewWorkload --LocalNode::boot--> running workload
//! ```
//!
//! Nothing here prints. Warnings and progress go to the [`Callbacks`] of a [`LocalNode`]. As in [`nova_local`], an
//! error's message includes its cause.

mod access;
mod create;
mod draft;
pub mod emulation;
mod exposure;
mod grant;
mod lifecycle;
mod limits;
mod memory;
pub mod network;
mod node;
mod note;
mod parallel;
mod preset;
pub mod secret;
mod validate;
pub mod values;

pub use self::access::{AccessError, AccessRequest, SecretValues};
pub use self::create::{CreateError, NewWorkload, create};
pub use self::draft::{Draft, DraftError};
pub use self::grant::{AllowError, GRANT_EXAMPLES, ParseGrantError, parse_allow, parse_ignored_host};
pub use self::lifecycle::{LifecycleError, check_boot};
pub use self::memory::OutOfMemoryError;
pub use self::node::{Callbacks, LocalNode};
pub use self::note::Note;
pub use self::parallel::in_parallel;
pub use self::preset::{Preset, PresetError};
pub use self::validate::{InvalidWorkloadError, validate};
