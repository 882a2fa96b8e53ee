//! HTTP/2 ingress, tested with frame-level clients and checked against the requests that the app received.

mod floods;
mod flow_control;
mod h2spec;
mod malformed;
mod requests;
mod responses;
mod smuggling;
mod support;
mod termination;
