//! Real OPA against us: decisions of every engine, bundles in both directions, and policies that mean harm.

mod budget;
mod bundles;
mod decisions;
mod generator;
mod process;
mod random_inputs;
mod random_rules;
mod wasm_file;
mod worlds;
