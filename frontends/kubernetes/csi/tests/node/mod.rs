//! End-to-end tests of the driver binary from the side of the kubelet, operators and apps.

mod binary_size;
mod egress;
mod errors;
mod fixture;
mod lifecycle;
mod mounts;
mod sanity;
