//! Runs a bundle's Rego on the regorus VM. Used for bundles without `policy.wasm`.
//!
//! The program and data are shared by all threads.

use std::num::NonZeroU32;
use std::sync::Arc;

use regorus::Value;
use regorus::languages::rego::compiler::Compiler;
use regorus::rvm::program::Program;
use regorus::rvm::vm::RegoVM;
use regorus::utils::limits::ExecutionTimerConfig;

use super::{EVALUATION_TIMEOUT, Engine, EngineInstance, LoadError};
use crate::decision::{Decision, DecisionReason};
use crate::input::{Direction, Input, Phase};

const ENTRY_POINT: &str = "data.nova.authz.decision";
/// Instruction limit for one decision (about 20 ms), after which it is denied.
///
/// Most decisions need a few hundred. Each rule of the pair adds about 100, and each pattern of the same length as the
/// path adds 20, plus 10 per segment.
const MAX_INSTRUCTIONS: usize = 200_000;
/// Instructions between timeout checks. Most decisions finish before the first check.
const TIME_CHECK_INSTRUCTIONS: u32 = 2_000;

/// Engine that runs Rego on the regorus virtual machine.
pub struct RegoEngine {
    program: Arc<Program>,
    data: Value,
}

impl RegoEngine {
    /// Compiles `modules`, given as `(file name, source)`, against the JSON document `data`.
    pub fn new(modules: &[(String, String)], data: &str) -> Result<Self, LoadError> {
        let data = Value::from_json_str(data).map_err(|error| LoadError::Data(error.to_string()))?;
        Ok(Self { program: compile(modules)?, data })
    }
}

impl Engine for RegoEngine {
    fn name(&self) -> &'static str {
        "regorus"
    }

    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError> {
        let mut vm = RegoVM::new();
        vm.set_max_instructions(MAX_INSTRUCTIONS);
        let check_interval = NonZeroU32::new(TIME_CHECK_INSTRUCTIONS).unwrap_or(NonZeroU32::MIN);
        vm.set_execution_timer_config(Some(ExecutionTimerConfig { limit: EVALUATION_TIMEOUT, check_interval }));
        vm.load_program(Arc::clone(&self.program));
        vm.set_data(self.data.clone()).map_err(|error| LoadError::Compile(error.to_string()))?;
        Ok(Box::new(RegoInstance { vm, strings: InternedStrings::default() }))
    }
}

fn compile(modules: &[(String, String)]) -> Result<Arc<Program>, LoadError> {
    let fail = |error: &dyn std::fmt::Display| LoadError::Compile(error.to_string());
    let mut engine = regorus::Engine::new();
    for (name, text) in modules {
        engine.add_policy(name.clone(), text.clone()).map_err(|error| fail(&error))?;
    }
    let compiled = engine.compile_with_entrypoint(&ENTRY_POINT.into()).map_err(|error| fail(&error))?;
    Compiler::compile_from_policy(&compiled, &[ENTRY_POINT]).map_err(|error| fail(&error))
}

struct RegoInstance {
    vm: RegoVM,
    strings: InternedStrings,
}

impl EngineInstance for RegoInstance {
    fn decide(&mut self, input: &Input) -> Option<Decision> {
        self.vm.set_input(self.strings.to_value(input));
        let result = self.vm.execute_entry_point_by_index(0).ok()?;
        self.strings.parse_decision(&result)
    }

    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value> {
        self.vm.set_input(Value::from(input.clone()));
        let result = self.vm.execute_entry_point_by_index(0).ok()?;
        serde_json::from_str(&result.to_json_str().ok()?).ok()
    }
}

/// Field names and constant values of inputs and results, interned per thread so that decisions do not allocate them.
struct InternedStrings {
    /// Names of the string fields, in the order of `Input::STRING_FIELDS`.
    string_fields: [Value; Input::STRING_FIELDS.len()],
    direction: Value,
    egress: Value,
    ingress: Value,
    phase: Value,
    connect: Value,
    opaque: Value,
    request: Value,
    dest_port: Value,
    allow: Value,
    audit: Value,
    rule_id: Value,
    credential: Value,
    reason: Value,
}

impl Default for InternedStrings {
    fn default() -> Self {
        Self {
            string_fields: Input::STRING_FIELDS.map(Value::from),
            direction: "direction".into(),
            egress: "egress".into(),
            ingress: "ingress".into(),
            phase: "phase".into(),
            connect: "connect".into(),
            opaque: "opaque".into(),
            request: "request".into(),
            dest_port: "dest_port".into(),
            allow: "allow".into(),
            audit: "audit".into(),
            rule_id: "rule_id".into(),
            credential: "credential".into(),
            reason: "reason".into(),
        }
    }
}

impl InternedStrings {
    fn to_value(&self, input: &Input) -> Value {
        let mut value = Value::new_object();
        let Ok(object) = value.as_object_mut() else { return value };
        let direction = match input.direction() {
            Direction::Egress => &self.egress,
            Direction::Ingress => &self.ingress,
        };
        let phase = match input.phase() {
            Phase::Connect => &self.connect,
            Phase::Opaque => &self.opaque,
            Phase::Request => &self.request,
        };
        object.insert(self.direction.clone(), direction.clone());
        object.insert(self.phase.clone(), phase.clone());
        for (name, text) in self.string_fields.iter().zip(input.string_fields()) {
            if let Some(text) = text {
                object.insert(name.clone(), Value::String(Arc::clone(text)));
            }
        }
        if let Some(port) = input.dest_port() {
            object.insert(self.dest_port.clone(), u32::from(port).into());
        }
        for (name, field) in input.structured_fields() {
            object.insert(name.into(), field.into());
        }
        value
    }

    /// Parses an evaluation result. Returns `None` unless it is a well-formed decision object.
    fn parse_decision(&self, result: &Value) -> Option<Decision> {
        let object = result.as_object().ok()?;
        let flag = |name: &Value| object.get(name)?.as_bool().ok().copied();
        let text = |name: &Value| object.get(name)?.as_string().ok().map(Arc::clone);
        Some(Decision {
            allow: flag(&self.allow)?,
            would_deny: flag(&self.audit)?,
            rule_id: text(&self.rule_id)?,
            credential: text(&self.credential)?,
            reason: DecisionReason::from_engine(&text(&self.reason)?)?,
        })
    }
}
