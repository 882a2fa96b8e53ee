//! The [Docker Engine API](https://docs.docker.com/reference/api/engine/version/v1.47/), as an adapter over the
//! [local node's API](nova_local_api).
//!
//! ```text
//! client --docker.sock--> routes --> spec --> ceiling --> node
//! ```
//!
//! Clients forward files that they have not vetted, so every request is untrusted. [`ContainerRequest`] translates one
//! without access to the host, and the [`Ceiling`] decides what it gets. The containers of a server form one project on
//! the node, and its volumes and image names have a prefix, so a request cannot name anything else.

mod ceiling;
mod console;
mod error;
mod http;
mod listener;
mod routes;
mod server;
mod spec;
mod state;
mod time;
mod view;

pub use self::ceiling::{Access, Ceiling, Limits, PublishRange, RegistryScope, Share};
pub use self::error::{ApiError, ServeError};
pub use self::listener::Listener;
pub use self::server::ServerOutput;
pub use self::spec::ContainerRequest;
