//! Programs that apps call the world with, through the proxy port of a real relay and the real supervisor. Each must get what
//! a rule grants, over HTTP and over TLS of its own, and read a refusal for what it is.

mod languages;
mod libraries;
mod sockets;
mod stage;
mod tools;
