//! HTTP/1 at an ingress port, judged from outside: raw bytes go in, and what counts is which bytes the app behind the port
//! received and which the caller read. Numbers in names are those of the check list of request identity and smuggling.

mod answers;
mod attacks;
pub(crate) mod broken_answers;
mod headers;
mod identity;
mod messages;
mod paths;
mod random;
mod real_clients;
mod secrecy;
mod smuggling;
mod support;
