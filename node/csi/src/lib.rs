//! The node's CSI driver for Unix sockets of apps.
//!
//! A pod that serves on a Unix socket puts it into a volume of this driver. That is a small file system of its own, in which the kernel
//! follows no link: whatever an app puts in the place of its socket, a program that calls there reaches this pod or nobody.
//!
//! ```text
//! kubelet --registration socket--> here is a driver, at this socket
//! kubelet --CSI socket--> publish: volume::Volume     what is asked for, if it is exactly what it may be
//!                                  publish::Publisher  carrier::Carrier makes <root>/<pod uid>, which is bound to the pod's volume
//! supervisor ------------------------------------------> <root>/<pod uid>/<file>, by itself or through the `broker`
//! ```
//!
//! It has no state but the node's mount table, and calls nobody. Volumes need no supervisor, and stay when the driver ends.

pub mod broker;
pub mod carrier;
pub mod wire;

mod app;
mod cli;
mod incoming;
mod mounts;
mod plugin;
mod publish;
mod registration;
mod servers;
mod socket;
mod tally;
mod turns;
mod volume;

pub use cli::run;
