//! Black-box tests of HTTP/1 ingress. Each test writes raw bytes and checks the bytes that the app
//! and the client receive.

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
