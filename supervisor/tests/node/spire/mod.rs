//! SVIDs of a real SPIRE: how they come, are renewed and go.

mod changes;
mod outages;
mod rotation;
mod support;
