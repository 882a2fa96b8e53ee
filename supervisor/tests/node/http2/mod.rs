//! HTTP/2 ingress, tested with frame-level clients and checked against the requests that the app
//! received.

mod answers;
mod ends;
mod floods;
mod flow;
mod items;
mod malformed;
mod requests;
mod support;
