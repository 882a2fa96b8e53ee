//! Differential tests against the real OPA: decisions from every engine, bundle interoperability and malicious
//! policies.

mod budget;
mod bundles;
mod decisions;
mod fixtures;
mod generator;
mod process;
mod random_inputs;
mod random_rules;
mod wasm_file;
