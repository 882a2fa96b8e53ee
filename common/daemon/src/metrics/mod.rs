//! Daemon metrics and their export to Prometheus.
//!
//! Counters and histograms are kept per thread and summed at scrape time, because the `Family` and `Histogram` types of
//! `prometheus-client` take a shared lock on every update. Gauges are read at scrape time. Each
//! [`Component`](crate::component::Component) adds its values to a [`MetricsSnapshot`], which `prometheus-client`
//! encodes.
//!
//! To bound cardinality, label values come from a closed set or from the operator, never from a guest or a client.

#[cfg(feature = "metrics")]
mod encode;
mod histogram;
mod per_thread;
mod snapshot;

pub use histogram::{Buckets, Histogram};
pub use per_thread::{DecisionLatency, WorkloadCounters};
pub use snapshot::MetricsSnapshot;
