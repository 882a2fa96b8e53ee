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
//! * `service` owns the table and one `driver` task per endpoint, which executes the state machine's actions.
//! * `addresses` builds the address table from the updates of either source.
//! * `delivery` rejects endpoints whose app socket this node cannot reach.
//! * `convert` and `client` are the only modules that use the generated gRPC types.
//! * `plane` defines the traits through which the driver uses the rest of the supervisor.

mod addresses;
pub mod client;
pub mod convert;
pub(crate) mod delivery;
mod diagnostics;
pub(crate) mod driver;
pub mod file;
pub(crate) mod plane;
mod presence;
mod service;
pub(crate) mod state_machine;
pub(crate) mod status_queue;
pub(crate) mod stream;
mod table;
pub(crate) mod update;

pub use self::plane::{DataPlane, PolicyView, RouteManager, Services, Timing};
pub use self::service::ControlHandle;
pub use self::status_queue::StatusQueue;
pub use self::update::{EndpointError, EndpointKey, EndpointResult, Update};
