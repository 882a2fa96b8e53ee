//! What a node's agent needs for pods of Kata Containers, whose machines have no network card. `docs/kata.md` has the whole way of a pod.
//!
//! ```text
//! container runtime --CNI--> nova-cni          the pod's address, and no interface   cni
//! shim             <--ask--- node's agent      where is the guest?                   shim::locate
//! guest            <--once-- node's agent      its configuration and boot token      push::push
//! ```

pub mod cni;
pub mod push;
pub mod shim;
