//! Builds images with buildah, which runs as an ordinary `--nested` workload.
//!
//! ```text
//! context without ignored files --\
//! base images from the store ------+--console--> builder microVM --console--> archive --verify--> store
//! Dockerfile, with their IDs -----/              (cache volume)
//! ```
//!
//! The builder has no share and no registry login. A `RUN` step may take it over, so all of its output is untrusted.

#[path = "../../../build/src/base.rs"]
mod base;
#[path = "../../../build/src/builder.rs"]
mod builder;
mod command;
#[path = "../../../build/src/console.rs"]
mod console;
#[path = "../../../build/src/context.rs"]
mod context;
#[path = "../../../build/src/environment.rs"]
mod environment;
#[path = "../../../build/src/job.rs"]
mod job;
#[path = "../../../build/src/log.rs"]
mod log;
#[path = "../../../build/src/secrets.rs"]
mod secrets;

pub(crate) use self::builder::{CACHE_VOLUME_PREFIX, builder_workload, cache_volume};
pub(crate) use self::command::{BuildArgs, run};
pub(crate) use self::context::{BuildContext, Dockerfile};
pub(crate) use self::job::{Build, BuildSpec};
pub(crate) use self::secrets::HiddenSecrets;
