//! Node agent support for Kata Containers pods, whose VMs have no NIC. See `docs/node/kata.md` for the pod lifecycle.
//!
//! ```text
//! container runtime --CNI---> nova-cni      allocates the pod IP, no interface   cni
//! shim              <--GET--- node agent    locates the guest                    shim::locate
//! guest             <--once-- node agent    configuration and boot token         push::push
//! ```

pub mod cni;
pub mod push;
pub mod qemu;
pub mod shim;
pub mod version;
