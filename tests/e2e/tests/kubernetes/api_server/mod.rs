//! Tests the chart and the controller against a real API server, without nodes.

mod chart;
mod controller;
mod endpoint_policies;
mod enrolment;
mod gitops;
mod placement;
mod secrets;
mod strict;
mod suggest;
mod syscalls;
mod validation;
