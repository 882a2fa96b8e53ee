//! Workload networking: address allocation, kernel routes and Open vSwitch flows.

pub mod flows;
pub mod ipam;
pub mod routes;
