//! Black-box tests of HTTP/1 ingress. Each test writes raw bytes and checks the bytes that the app and the client
//! receive.

mod attacks;
mod authority;
mod broken_responses;
mod disclosure;
mod headers;
mod messages;
mod mutation;
mod paths;
mod real_clients;
mod responses;
mod smuggling;
mod support;
