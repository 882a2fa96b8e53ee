//! Long-lived connections: dead and hung peers, unhealthy endpoints, mass cancellation and replaced bundles.

mod bundles;
mod deadlines;
mod idle;
mod partitions;
mod pings;
mod support;
mod unhealthy;
