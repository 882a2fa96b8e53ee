//! nova-agent: a reference node agent that plays novalet for real.
//!
//! ```text
//! placements.yaml --load--> pods --tell--> table --SyncEndpoints--> supervisor
//!                             |              ^                          |
//!                             v              +------- acks -------------+
//!                           guests: microVM (QEMU + vhost-device-vsock), processes behind the emulated muxer, or Kata's sandboxes
//! controller --Assignments--> in the file's place; <--NodeReport-- what became of the pods
//! operator --novalet.sock--> status, drain, restart, sandbox, wait, stop
//! ```
//!
//! | module | what it is |
//! |---|---|
//! | [`table`], [`server`] | what supervisors are told and answer; the gRPC side of it |
//! | [`dedicated`] | what the supervisor of one workload gets besides: its SVIDs and credentials |
//! | [`pods`], [`net::ipam`], [`history`] | one task per pod, addresses with a cooldown, what happened in which order |
//! | [`net::routes`], [`net::flows`] | how packets get to the addresses: routes of the kernel, flows of Open vSwitch |
//! | [`guest`], [`nova_images`], [`mux`] | guests, their image and muxer |
//! | [`launch`], [`children`] | processes: their namespaces, users and filters; which of them outlive the agent, and how it finds them again |
//! | [`supervisors`] | supervisors that the agent starts itself |
//! | [`delivery`] | which Unix socket of a container supervisors are told, or why none |
//! | [`syscalls`] | which apps may start under the node's syscall supervisor, and what that one is told |
//! | [`load`], [`placement`], [`watch`] | the placements file |
//! | [`controller`], [`capability`], [`failure`] | placements from elsewhere, and what whoever places them is told |
//! | [`conform`] | plays the supervisor for somebody else's agent |
//! | [`admin`], [`cli`], [`app`] | how people and programs use it |

pub mod admin;
mod agent;
mod apart;
pub mod app;
pub mod capability;
pub mod children;
pub mod cli;
pub mod conform;
pub mod controller;
pub mod dedicated;
pub mod delivery;
pub mod failure;
mod folders;
mod generation;
pub mod guest;
pub mod history;
pub mod launch;
pub mod load;
pub mod mux;
pub mod net;
pub mod placement;
pub mod pods;
mod refusals;
pub mod server;
pub mod sockets;
pub mod supervisors;
pub mod syscalls;
pub mod table;
pub mod watch;
