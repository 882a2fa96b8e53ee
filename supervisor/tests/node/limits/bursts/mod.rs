//! Bursts of a thousand concurrent requests through the real supervisor and guest relays. At the default limits none
//! may fail, even during a flood from hostile clients.

mod client;
mod concurrent;
mod egress;
mod fixture;
mod hostile;
mod ingress;
mod reuse;
