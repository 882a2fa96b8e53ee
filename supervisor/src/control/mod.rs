//! Which endpoints this node serves, and how far each may serve.
//!
//! ```text
//!  client (novalet's stream) --\                                   /--> lifecycle task of endpoint a --> data plane
//!                               >-- Update --> service --(table)--<
//!  file   (endpoints.yaml)   --/      ^                            \--> lifecycle task of endpoint b --> ...
//!                                     '---- a task ended ----------/        |
//!  client <------------------------------------ board <--- phases and refusals
//! ```
//!
//! * [`table`] holds every rule of the control protocol and does no input or output.
//! * [`state_machine`] is the life of one endpoint, and does none either.
//! * [`service`] owns the table and one [`driver`] task per endpoint, which does what its life says.
//! * [`delivery`] refuses endpoints whose app has a socket that this node cannot reach.
//! * [`convert`] is the only place that sees generated gRPC types besides [`client`].
//! * [`plane`] is what the lifecycle needs from the rest of the program, as traits.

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
pub use self::order::{EndpointKey, Rejection, EndpointResult, Update};
pub use self::plane::{DataPlane, PolicyView, RouteManager, Services, Timing};
pub use self::service::ControlHandle;
pub use self::why::{Phase, PhaseReason};
