//! `nova-syscall-supervisor`: decides on the node which syscalls of an app go on that its filter in the guest does not allow by itself.
//!
//! ```text
//! guest --hello, questions--> guests --> judge --> profiles (signed files)
//!       <------ answers ------   |
//!                                '--> journal --> audit log
//! ```
//!
//! Node agents use [`Config`] and [`Profiles`]: they start no app that this daemon would refuse.

mod app;
mod cli;
mod config;
mod endpoints;
mod event;
mod guests;
mod held;
mod journal;
mod judge;
mod profiles;
mod questions;
mod refusals;
mod tables;
mod tally;

pub use cli::run;
pub use config::{Config, ProfileConfig};
pub use endpoints::AppIdentity;
pub use profiles::ProfileStore;
