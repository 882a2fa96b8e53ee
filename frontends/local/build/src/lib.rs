//! Builds images with buildah, which runs as an ordinary `--nested` workload.
//!
//! ```text
//! context without ignored files --\
//! base images from the store ------+--console--> builder microVM --console--> archive --verify--> store
//! Dockerfile, with their IDs -----/              (cache volume)
//! ```
//!
//! The builder has no share and no registry login. A `RUN` step may take it over, so all of its output is untrusted.

mod base;
mod builder;
mod context;
pub mod dockerfile;
mod environment;
mod error;
mod job;
mod log;
mod secrets;

pub use self::builder::{CACHE_VOLUME_PREFIX, builder_workload, cache_volume};
pub use self::context::{BuildContext, ContextError, Dockerfile};
pub use self::error::{BuildError, BuilderError, StepError};
pub use self::job::{Build, BuildSpec};
pub use self::log::{BuildOutput, DenialFeed, DenialReporter};
pub use self::secrets::HiddenSecrets;
