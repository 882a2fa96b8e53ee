//! The node lab: the programs that play apps, upstreams and callers, and the scenario that is checked from outside.
//!
//! Reading order: `programs` (what plays a part), `lab` (what sets the stage), `demo` (the scenario and its rows),
//! `ovs` (a node behind Open vSwitch), `upgrade` (a node that is upgraded while it is used), `chaos` (a node in trouble), `node_vm` (a
//! node in a virtual machine, whose guests are CIDs), `bench` (the supervisor against its peers), `kubernetes` (a real node, for what its
//! kubelet calls).

pub mod bench;
pub mod chaos;
pub mod demo;
pub mod kubernetes;
pub mod lab;
pub mod node_vm;
pub mod ovs;
pub mod programs;
pub mod upgrade;
