//! Tests of the installed `nova` command on hosts of their own.

mod apparmor;
mod arm64;
mod kvm;
