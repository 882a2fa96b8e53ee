//! Runs Compose projects on the local node. Each service becomes one workload.
//!
//! ```text
//! file --> service --> Plan --approve--> ApprovedPlan --prepare--> ReadyProject --> Runner
//! ```
//!
//! A Compose file is untrusted, so nothing is pulled, built or started before the user has approved the access of the
//! [`Plan`]. The caller asks for that approval, and shows the events that its [`Observer`] receives.

mod access;
mod approval;
mod down;
mod error;
mod event;
mod file;
mod images;
mod ownership;
mod ports;
mod project;
mod runner;
mod selection;
mod selector;
mod service;
mod sharing;
#[cfg(test)]
mod tests;
mod up;

pub use self::approval::NewAccess;
pub use self::down::Removal;
pub use self::error::{ComposeError, ProjectError};
pub use self::event::{Event, Observer, ServiceStep};
pub use self::file::document::DocumentError;
pub use self::file::error::FileError;
pub use self::file::variables::VariableError;
pub use self::project::PlanOptions;
pub use self::runner::{RunError, Runner};
pub use self::selector::ProjectSelector;
pub use self::up::{ApprovedPlan, Plan, ReadyProject};
