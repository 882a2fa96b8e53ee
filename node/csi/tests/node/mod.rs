//! End-to-end tests of the driver binary from the side of the kubelet, operators and apps.

mod fixture;
mod lifecycle;
mod manifests;
mod mounts;
mod refusals;
mod sanity;
mod slim;
mod way_out;
