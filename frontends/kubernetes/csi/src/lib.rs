//! The CSI node driver for apps' Unix sockets.
//!
//! A pod that serves on a Unix socket creates it in a volume of this driver. Each volume is a small, separate file
//! system mounted with `nosymfollow`, so an app cannot replace its socket with something that redirects clients outside
//! the pod.
//!
//! ```text
//! kubelet --registration socket--> driver name and CSI socket path
//! kubelet --CSI socket--> publish: validate the request strictly
//!                                  mount <root>/<pod uid> and bind it to the pod's volume path
//! supervisor --------------------> <root>/<pod uid>/<file>, directly or through the `broker`
//! ```
//!
//! The driver's only state is the node's mount table, and it calls no other service. Volumes do not depend on a
//! supervisor and outlive the driver.

pub mod broker;
pub mod provisioner;
pub mod wire;

mod app;
mod cli;
mod incoming;
mod metrics;
mod mounts;
mod plugin;
mod pod_locks;
mod publish;
mod registration;
mod servers;
mod socket;
mod volume;

pub use cli::run;
