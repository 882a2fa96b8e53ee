//! `nova-agent`, the node agent: runs the workloads placed on a node and publishes their endpoints to its supervisors.
//!
//! ```text
//! placements file or controller --> pods --> endpoint table <--SyncEndpoints--> supervisors
//!                                    |
//!                                    v
//!                    guests: QEMU microVMs, processes or Kata sandboxes
//! ```
//!
//! A controller sends `Assignments` in place of the file and receives a `NodeReport` with the state of the pods.
//! Operators use the admin socket to query status and to drain, restart or stop.
//!
//! | Module | Purpose |
//! |---|---|
//! | `table`, `server` | Endpoint table, supervisor acknowledgements and the gRPC server |
//! | `dedicated` | Endpoints and the SPIRE proxy for dedicated supervisors |
//! | `pods`, `ipam`, `history` | Per-pod tasks, address allocation with cooldown, event log |
//! | `routes`, `flows` | Kernel routes and Open vSwitch flows for workload addresses |
//! | `guest`, `mux` | Guests, the OCI images that they run, and the emulated vsock muxer |
//! | `console` | The monitor: a container's standard streams, log and status |
//! | `launch`, `children` | Sandboxing of child processes, and adopting them after a restart |
//! | `host`, `path_watch` | Programs, kernels and processes of this host; inotify watches |
//! | `supervisors` | Supervisors managed by the agent |
//! | `delivery` | Selection of the container Unix socket that supervisors deliver to |
//! | `syscalls` | Admission and configuration for syscall supervision |
//! | `placement`, `sandbox`, `load` | Validated pods, their sandboxes, and the placements file |
//! | `replicas` | Ready addresses of all workloads, from the fleet's workload table |
//! | `controller`, `capability`, `failure` | Controller protocol and status reporting |
//! | `admin`, `cli`, `app` | Admin socket, command line and startup |

pub mod admin;
mod agent;
pub mod app;
pub mod capability;
pub mod children;
pub mod cli;
pub mod console;
mod controller;
pub mod dedicated;
mod delivery;
mod dirs;
pub mod failure;
pub mod generation;
pub mod guest;
pub mod history;
pub mod host;
mod isolation;
pub mod launch;
pub mod load;
mod log_throttle;
pub mod mux;
pub mod net;
pub mod path_watch;
mod placement;
pub mod pods;
mod replicas;
mod sandbox;
pub mod server;
pub mod sockets;
mod supervisors;
mod syscalls;
pub mod table;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use agent::Agent;
pub use placement::Placement;
pub use supervisors::{SYSCALL_SUPERVISOR, SupervisorStatus, dedicated_state_dir, shared_name};
pub use syscalls::{SyscallError, SyscallIntegration};

/// Locks `mutex`, ignoring poisoning. No update under the agent's locks can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
