//! The node lab, and the black-box scenarios that `nova-scenario` runs in it.
//!
//! - [`lab`]: sets up a node and its environment.
//! - [`demo`]: `cargo xtask demo`.
//! - [`scenarios`]: the end-to-end scenarios of `cargo xtask lab`.
//! - [`ovs`]: a node behind Open vSwitch.
//! - [`upgrade`]: upgrades a node under load.
//! - [`chaos`]: fault injection.
//! - [`node_vm`]: a node inside a VM, whose guests use real vsock CIDs.
//! - [`vm_checks`]: reports from inside a test VM.
//! - [`bench`](mod@bench): compares the supervisor with other proxies.
//! - [`kubernetes`]: a real Kubernetes node, for testing components that the kubelet calls.

pub mod bench;
pub mod chaos;
pub mod demo;
pub mod kubernetes;
pub mod lab;
pub mod node_vm;
pub mod ovs;
mod plot;
pub mod scenarios;
pub mod upgrade;
pub mod vm_checks;
