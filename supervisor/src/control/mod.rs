//! Control plane: tracks the endpoints on this node and drives each through its lifecycle.
//!
//! ```text
//!  client (node agent) ---\                                 /--> driver task of endpoint a --> data plane
//!                          >-- Update --> service (table) -<
//!  file (endpoints.yaml) -/                 ^               \--> driver task of endpoint b --> ...
//!                                           '---- task exited ------|
//!  client <------------- status_queue <---- phases and rejections --'
//! ```
//!
//! * `table` implements the rules of the control protocol, without I/O.
//! * `state_machine` models the lifecycle of one endpoint, also without I/O.
//! * `service` owns the table and one `driver` task per endpoint, which executes the state
//!   machine's actions.
//! * `delivery` rejects endpoints whose app socket this node cannot reach.
//! * `convert` and `client` are the only modules that use the generated gRPC types.
//! * `plane` defines the traits through which the driver uses the rest of the supervisor.

pub mod board;
pub mod client;
pub mod convert;
pub mod delivery;
pub mod driver;
pub mod file;
mod lost;
mod mistakes;
pub mod order;
pub mod plane;
pub mod service;
pub mod state_machine;
pub mod stream;
pub mod table;
pub mod why;

pub use self::board::StatusQueue;
pub use self::order::{EndpointKey, EndpointResult, Rejection, Update};
pub use self::plane::{DataPlane, PolicyView, RouteManager, Services, Timing};
pub use self::service::ControlHandle;
pub use self::why::{Phase, PhaseReason};
