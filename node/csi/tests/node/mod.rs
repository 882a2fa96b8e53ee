//! The program, as a kubelet, an operator and the apps of pods see it.

mod fixture;
mod lifecycle;
mod manifests;
mod mounts;
mod refusals;
mod sanity;
mod slim;
mod way_out;
