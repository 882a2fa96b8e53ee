//! Tests of the bundle and engine crates that need compiled rules.

mod bundle;
mod engine;
mod forecast;
mod identity;
mod mcp;
mod properties;
mod query;
mod tenants;
