//! Tests of the daemon through its socket, with a fake agent.

mod create;
mod fake_agent;
mod fixture;
mod lifecycle;
mod recovery;
mod storage;
