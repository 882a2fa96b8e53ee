//! Runs a bundle's `policy.wasm`, compiled from Rego by OPA, on wasmtime.
//!
//! Compiled code is shared by all threads, while each instance has its own memory and copy of the data. Fuel, time and
//! memory limits apply regardless of the module's behaviour.

use std::pin::pin;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use aws_lc_rs::digest;
use nova_bundle::Manifest;
use opa_wasm::{DefaultContext, Runtime};
use serde::{Deserialize, Serialize};
use wasmtime::{Config, Module, Store, StoreLimits, StoreLimitsBuilder};

use super::{EVALUATION_TIMEOUT, Engine, EngineInstance, LoadError, WASM_ENTRY_POINT, WASM_FILE};
use crate::decision::Decision;
use crate::input::Input;

/// Maximum module size. OPA compiles the built-in policy to about 170 kB.
const MAX_MODULE_BYTES: usize = 4 * 1024 * 1024;
/// wasmtime fuel for one decision (about 50 ms). Enough for any input that regorus decides within its own limit.
const DECISION_FUEL: u64 = 250_000_000;
/// Fuel consumed between timeout checks. Most decisions finish before the first check.
const YIELD_INTERVAL_FUEL: u64 = 1_000_000;
/// Fuel and time limits for loading the data into an instance.
const LOAD_FUEL: u64 = 20_000_000_000;
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Memory limit of an instance: a base amount, plus a multiple of the data size (measured: 12 to 13).
const MEMORY_BASE: usize = 32 * 1024 * 1024;
const MEMORY_PER_BYTE: usize = 24;

pub(super) struct WasmEngine {
    module: Module,
    data: String,
}

impl WasmEngine {
    pub(super) fn new(wasm: &[u8], manifest: &Manifest, data: String) -> Result<Self, LoadError> {
        let is_entry_point = |entry: &nova_bundle::WasmModule| {
            entry.entrypoint == WASM_ENTRY_POINT && entry.module.trim_start_matches('/') == WASM_FILE
        };
        if !manifest.wasm.iter().any(is_entry_point) {
            let message = format!("manifest does not list entry point {WASM_ENTRY_POINT} for {WASM_FILE}");
            return Err(LoadError::Compile(message));
        }

        Ok(Self { module: compile(wasm)?, data })
    }
}

impl Engine for WasmEngine {
    fn name(&self) -> &'static str {
        "opa-wasm"
    }

    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError> {
        let memory = self.data.len().saturating_mul(MEMORY_PER_BYTE).saturating_add(MEMORY_BASE);
        let limits = StoreLimitsBuilder::new().memory_size(memory).memories(1).instances(1).tables(1).build();
        let mut store = Store::new(self.module.engine(), limits);
        store.limiter(|limits| limits);
        let fuelled =
            store.set_fuel(LOAD_FUEL).and_then(|()| store.fuel_async_yield_interval(Some(YIELD_INTERVAL_FUEL)));
        fuelled.map_err(|error| LoadError::Compile(error.to_string()))?;

        let data: serde_json::Value =
            serde_json::from_str(&self.data).map_err(|error| LoadError::Data(error.to_string()))?;
        let start = async {
            let runtime = Runtime::new(&mut store, &self.module).await?;
            anyhow::ensure!(runtime.entrypoints().contains(WASM_ENTRY_POINT), "missing entry point {WASM_ENTRY_POINT}");
            runtime.with_data(&mut store, &data).await
        };

        let started = poll_with_timeout(LOAD_TIMEOUT, start)
            .ok_or_else(|| LoadError::Compile("Wasm instantiation timed out".to_owned()))?;
        let policy = started.map_err(|error| LoadError::Compile(format!("{WASM_FILE}: {error:#}")))?;
        Ok(Box::new(WasmInstance { store, policy }))
    }
}

/// The most recently compiled module and its hash. All bundles of a release carry the same module, which takes about
/// 100 ms to compile.
static MODULE_CACHE: Mutex<Option<(Vec<u8>, Module)>> = Mutex::new(None);

fn compile(wasm: &[u8]) -> Result<Module, LoadError> {
    static ENGINE: OnceLock<Result<wasmtime::Engine, String>> = OnceLock::new();
    if wasm.len() > MAX_MODULE_BYTES {
        let message = format!("{WASM_FILE} is {} bytes, over the limit of {MAX_MODULE_BYTES}", wasm.len());
        return Err(LoadError::Compile(message));
    }

    let engine = ENGINE.get_or_init(|| {
        let mut config = Config::new();
        config.consume_fuel(true);
        wasmtime::Engine::new(&config).map_err(|error| error.to_string())
    });

    let engine = engine.as_ref().map_err(|error| LoadError::Compile(error.clone()))?;
    let hash = digest::digest(&digest::SHA256, wasm).as_ref().to_vec();
    let mut cache = MODULE_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, module)) = cache.as_ref().filter(|(cached_hash, _)| *cached_hash == hash) {
        return Ok(module.clone());
    }

    // Use `from_binary` so that the WebAssembly text format is never parsed.
    let module =
        Module::from_binary(engine, wasm).map_err(|error| LoadError::Compile(format!("{WASM_FILE}: {error:#}")))?;
    *cache = Some((hash, module.clone()));
    Ok(module)
}

struct WasmInstance {
    store: Store<StoreLimits>,
    policy: opa_wasm::Policy<DefaultContext>,
}

#[derive(Deserialize)]
struct ResultRow<T> {
    result: T,
}

impl WasmInstance {
    fn evaluate<I: Serialize, T: serde::de::DeserializeOwned>(&mut self, input: &I) -> Option<T> {
        self.store.set_fuel(DECISION_FUEL).ok()?;
        let evaluation = self.policy.evaluate::<_, Vec<ResultRow<T>>, _>(&mut self.store, WASM_ENTRY_POINT, input);
        // An empty result set means undefined. There is never more than one row.
        let [row] = <[ResultRow<T>; 1]>::try_from(poll_with_timeout(EVALUATION_TIMEOUT, evaluation)?.ok()?).ok()?;
        Some(row.result)
    }
}

impl EngineInstance for WasmInstance {
    fn decide(&mut self, input: &Input) -> Option<Decision> {
        self.evaluate(input)
    }

    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.evaluate(input)
    }
}

/// Polls `future` to completion, or returns `None` after `timeout`.
///
/// The future must not wait on I/O: it only yields each time it has consumed [`YIELD_INTERVAL_FUEL`].
fn poll_with_timeout<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    // opa-wasm locks a Tokio mutex, which would stay pending once the calling task has used its cooperative budget.
    let mut future = pin!(tokio::task::unconstrained(future));
    let mut context = Context::from_waker(Waker::noop());
    let start = Instant::now();
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(value) => return Some(value),
            Poll::Pending if start.elapsed() >= timeout => return None,
            Poll::Pending => {}
        }
    }
}

#[cfg(test)]
mod tests;
