//! Names and addresses of calls out, against a real DNS server that answers as the test wants and counts its questions.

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
