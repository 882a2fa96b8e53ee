//! The monitor: one process per boot of a container that holds its console, writes its log and records its status.
//!
//! ```text
//! nova run, nova exec --console.sock--> monitor ==vsock==> nova-init
//! nova logs <----------- output.log <--+  +--> status.json --> agent, nova ps
//! ```
//!
//! Like conmon, it is a separate process so that containers outlive the agent. Clients speak the
//! [console protocol](nova_proto::container) without a hello, so they never see the token. `Start` attaches to the main
//! process of a container that waits for a client. `Attach` reaches that process at any time. Other sessions
//! wait until the container has started and are then proxied.

mod clients;
mod clock;
mod config;
mod lines;
mod log;
mod monitor;
mod sessions;
mod socket;
mod status;
#[cfg(test)]
mod tests;

pub(crate) use config::{GuestAddress, MonitorConfig, SUBCOMMAND, TimeLimit};
pub use lines::LineReader;
pub use log::{LogChunk, LogReader};
pub use monitor::{MonitorError, run};
pub use socket::{connect, socket_path};
pub use status::ContainerStatus;
