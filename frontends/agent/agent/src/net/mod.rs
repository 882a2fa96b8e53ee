//! Workload networking: address allocation, kernel routes and Open vSwitch flows.

pub(crate) mod flows;
pub(crate) mod ipam;
pub(crate) mod routes;
