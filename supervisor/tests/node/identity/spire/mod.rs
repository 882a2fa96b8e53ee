//! SVID issuance, renewal and withdrawal against a real SPIRE deployment.

mod changes;
mod outages;
mod rotation;
mod support;
