//! Tests of `nova-agent` that need a whole lab.

mod ovs;
