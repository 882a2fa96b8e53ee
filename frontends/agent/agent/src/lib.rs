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
//! | `cli`, `app`, `agent` | Command line, startup, and the state that the servers share |
//! | `commands` | Commands for a platform's own node agent |
//! | `admin` | The admin socket and its client |
//! | `controller`, `capability` | Controller protocol and status reporting |
//! | `placement` | Validated pods, their sandboxes, and the placements file |
//! | `pods`, `history` | Per-pod tasks, adoption after a restart, and the event log |
//! | `guest`, `mux` | Guests, the OCI images that they run, and the emulated vsock muxer |
//! | `console` | The monitor: a container's standard streams, log and status |
//! | `control` | The endpoint table, and the gRPC servers for shared and dedicated supervisors |
//! | `supervisors` | Supervisors managed by the agent |
//! | `syscalls` | Admission and configuration for syscall supervision |
//! | `net` | Address allocation, kernel routes and Open vSwitch flows |
//! | `children` | Child processes, which [`nova_launcher`] starts, and their persistent records |
//! | `host` | Programs, processes, directories and sockets of this host |

pub mod admin;
mod agent;
pub mod app;
pub mod capability;
pub mod children;
pub mod cli;
pub mod commands;
pub mod console;
pub mod control;
mod controller;
pub mod guest;
pub mod history;
pub mod host;
pub mod mux;
mod net;
mod placement;
pub mod pods;
mod supervisors;
mod syscalls;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use agent::Agent;
pub use placement::Placement;
pub use placement::load::load_placements;
pub use supervisors::{SYSCALL_SUPERVISOR, StartError, SupervisorStatus, dedicated_state_dir, shared_name};
pub use syscalls::{ContainerImage, SyscallError, SyscallIntegration};

/// Locks `mutex`, ignoring poisoning. No update under the agent's locks can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
