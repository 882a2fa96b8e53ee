//! The agent's side of the supervisors' control protocol: the endpoint table, and the servers that publish it.

pub mod dedicated;
pub mod generation;
mod log_throttle;
pub mod server;
pub mod table;
