//! Name resolution and address checks for egress, against a scriptable DNS server that counts
//! queries.

mod addresses;
mod dials;
mod dns;
mod hostile;
mod identity;
mod namespace;
mod ports;
mod six;
mod spelling;
mod support;
