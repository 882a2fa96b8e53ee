//! Runs a bundle's Rego on the regorus VM. Used for bundles without `policy.wasm`.
//!
//! The data is shared by all threads. With the built-in policy, a request is decided in two stages: the Rego rule `pair`
//! finds the rules for the source and destination, and `pair_decision` matches the request against them. The first
//! stage does most of the work and is cached, together with the `path_index` of a pair that has several rules. Any
//! other Rego is evaluated through `decision` alone.
//!
//! The VM allows some calls that OPA denies. For example, it ignores conflicts, and `x := input.absent` succeeds.
//! nova's own policy is tested not to depend on this, but no static check can tell that of foreign Rego. The slower
//! regorus interpreter has none of these defects, so it decides again each call that the VM allows under such Rego.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU32;
use std::sync::{Arc, OnceLock};

use nova_audit::{Direction, Phase};
use regorus::Value;
use regorus::languages::rego::compiler::{Compiler, CompilerError};
use regorus::rvm::program::Program;
use regorus::rvm::vm::RegoVM;
use regorus::utils::limits::ExecutionTimerConfig;

use super::{EVALUATION_TIMEOUT, Engine, EngineInstance, LoadError};
use crate::decision::{Decision, DecisionReason};
use crate::input::Input;
use crate::modules::{RefusedFunctionError, is_built_in, is_impure};

const ENTRY_POINTS: [&str; 5] = [
    "data.nova.authz.decision",
    "data.nova.authz.pair",
    "data.nova.authz.pair_decision",
    "data.nova.authz.path_index",
    "data.nova.authz.indexed_decision",
];
// Indices into `ENTRY_POINTS`.
const DECISION: usize = 0;
const PAIR: usize = 1;
const PAIR_DECISION: usize = 2;
const PATH_INDEX: usize = 3;
const INDEXED_DECISION: usize = 4;
/// Size limit of a thread's pair cache, in rules and peer names of roughly 100 bytes each. A full cache is cleared.
const MAX_CACHE_WEIGHT: usize = 16_384;
/// Size limit of a thread's path indexes, in rules and paths. Further pairs are searched linearly, because rebuilding
/// evicted indexes would cost more than they save.
const MAX_INDEX_WEIGHT: usize = 65_536;
/// The weight of a cache entry, apart from its rules, paths and peer names.
const PAIR_WEIGHT: usize = 12;
/// Instruction limit for one stage of a decision (about 20 ms), after which it is denied.
///
/// Most decisions need a few hundred. Each rule of the pair adds about 100, and each pattern of the same length as the
/// path adds 20, plus 10 per segment.
const MAX_INSTRUCTIONS: usize = 200_000;
/// Instruction limit for building a path index, which takes about 110 per path. A larger pair is searched linearly.
///
/// The index adds a tenth to a decision in which it rules nothing out, so a pair that is close to [`MAX_INSTRUCTIONS`]
/// must not get one.
const MAX_INDEX_INSTRUCTIONS: usize = MAX_INSTRUCTIONS / 4 * 3;
/// The same limit per rule, so that an index never costs more than about 20 linear searches.
const MAX_INDEX_INSTRUCTIONS_PER_RULE: usize = 2_000;
/// Instructions between timeout checks. Most decisions finish before the first check.
const TIME_CHECK_INSTRUCTIONS: u32 = 2_000;

/// Engine that runs Rego on the regorus virtual machine.
pub struct RegoEngine {
    program: Arc<Program>,
    data: Value,
    /// The interpreter with the same modules and data, if they are foreign.
    interpreter: Option<regorus::Engine>,
}

impl RegoEngine {
    /// Compiles `modules`, given as `(file name, source)`, against the JSON document `data`.
    pub fn new(modules: &[(String, String)], data: &str) -> Result<Self, LoadError> {
        let data = Value::from_json_str(data).map_err(|error| LoadError::Data(error.to_string()))?;
        Self::with_data(modules, data)
    }

    pub(super) fn with_data(modules: &[(String, String)], data: Value) -> Result<Self, LoadError> {
        Ok(Self { program: load_program(modules)?, data, interpreter: None })
    }

    /// Returns an engine for `modules` that nova has not tested against OPA.
    pub(super) fn foreign(modules: &[(String, String)], data: &str) -> Result<Self, LoadError> {
        let engine = Self::new(modules, data)?;

        let mut interpreter = parse(modules)?;
        // As in OPA's default mode, a built-in that fails is undefined.
        interpreter.set_strict_builtin_errors(false);
        interpreter.add_data(engine.data.clone()).map_err(|error| LoadError::Data(error.to_string()))?;
        interpreter.set_execution_timer_config(time_limit());

        // This analyzes the modules once for all threads.
        interpreter.compile_with_entrypoint(&ENTRY_POINTS[DECISION].into()).map_err(compile_error)?;
        Ok(Self { interpreter: Some(interpreter), ..engine })
    }

    fn new_instance(&self) -> Result<RegoInstance, LoadError> {
        let mut vm = RegoVM::new();
        vm.set_max_instructions(MAX_INSTRUCTIONS);
        vm.set_execution_timer_config(Some(time_limit()));

        // The VM clones this `Arc` for every rule body, so threads would contend for a shared one.
        vm.load_program(Arc::new(Program::clone(&self.program)));
        vm.set_data(self.data.clone()).map_err(compile_error)?;
        Ok(RegoInstance {
            vm,
            interpreter: self.interpreter.clone(),
            strings: InternedStrings::default(),
            pairs: HashMap::new(),
            indexed: BTreeMap::new(),
            cache_weight: 0,
            index_weight: 0,
        })
    }
}

impl Engine for RegoEngine {
    fn name(&self) -> &'static str {
        "regorus"
    }

    fn instantiate(&self) -> Result<Box<dyn EngineInstance>, LoadError> {
        Ok(Box::new(self.new_instance()?))
    }
}

/// Compiles `modules`. Nearly every bundle has the built-in policy, which is compiled once per process.
fn load_program(modules: &[(String, String)]) -> Result<Arc<Program>, LoadError> {
    static BUILT_IN: OnceLock<Arc<Program>> = OnceLock::new();

    if !is_built_in(modules) {
        return compile(modules).map(Arc::new);
    }
    if let Some(program) = BUILT_IN.get() {
        return Ok(Arc::clone(program));
    }

    let program = compile(modules)?;
    Ok(Arc::clone(BUILT_IN.get_or_init(|| Arc::new(program))))
}

fn compile(modules: &[(String, String)]) -> Result<Program, LoadError> {
    let compiled = parse(modules)?.compile_with_entrypoint(&ENTRY_POINTS[DECISION].into()).map_err(compile_error)?;

    // Only the built-in policy is known to keep `pair` independent of the request.
    let entry_points = if is_built_in(modules) { &ENTRY_POINTS[..] } else { &ENTRY_POINTS[..=DECISION] };
    let program = Compiler::compile_from_policy(&compiled, entry_points).map_err(|error| match error.error {
        CompilerError::UnknownFunction { name } => RefusedFunctionError { name }.into(),
        // The compiler accepts `print`, and then fails to link it.
        CompilerError::General { message } if message.ends_with("function: print") => {
            RefusedFunctionError { name: "print".to_owned() }.into()
        }
        _ => compile_error(&error),
    })?;
    if let Some(impure) = program.builtin_info_table.iter().find(|builtin| is_impure(&builtin.name)) {
        return Err(RefusedFunctionError { name: impure.name.clone() }.into());
    }

    let mut program = Arc::unwrap_or_clone(program);

    // The VM clones a rule's metadata on every call. Empty the parts that it does not need, so that they do not allocate.
    for rule in &mut program.rule_infos {
        rule.name.clear();
        if let Some(function) = &mut rule.function_info {
            function.param_names.clear();
        }
        if !rule.else_bodies.iter().flatten().any(|is_else| *is_else) {
            rule.else_bodies.clear();
        }
    }

    Ok(program)
}

pub(super) fn parse(modules: &[(String, String)]) -> Result<regorus::Engine, LoadError> {
    let mut engine = regorus::Engine::new();
    for (name, text) in modules {
        engine.add_policy(name.clone(), text.clone()).map_err(compile_error)?;
    }

    Ok(engine)
}

fn compile_error(error: impl std::fmt::Display) -> LoadError {
    LoadError::Compile(error.to_string())
}

fn time_limit() -> ExecutionTimerConfig {
    let check_interval = NonZeroU32::new(TIME_CHECK_INSTRUCTIONS).unwrap_or(NonZeroU32::MIN);
    ExecutionTimerConfig { limit: EVALUATION_TIMEOUT, check_interval }
}

/// The rules for one source and destination.
#[derive(Clone)]
struct Pair {
    /// The value of the Rego rule `pair`.
    rules: Value,
    /// The value of the Rego rule `path_index`, unless there are too few or too many rules.
    index: Option<Value>,
    /// Whether these values belong to [`RegoInstance::indexed`].
    is_shared: bool,
}

impl Pair {
    fn weight(&self) -> Option<usize> {
        let mut weight = self.rules["candidates"].as_set().ok()?.len();
        if let Some(index) = &self.index {
            for positions in index["positions"].as_object().ok()?.values() {
                weight += positions.as_array().ok()?.len();
            }
        }

        Some(weight)
    }
}

struct RegoInstance {
    vm: RegoVM,
    interpreter: Option<regorus::Engine>,
    strings: InternedStrings,
    /// The pairs of requests without a token, keyed by the connect-phase input.
    pairs: HashMap<Input, Pair>,
    /// Pairs with several rules, keyed by those rules, so that the many clients of one service share an index.
    indexed: BTreeMap<Value, Pair>,
    cache_weight: usize,
    index_weight: usize,
}

impl RegoInstance {
    fn pair(&mut self, request: &Input) -> Option<Pair> {
        if request.token().is_some() {
            return self.evaluate_pair(self.strings.to_value(request));
        }

        let key = request.connect();
        if let Some(pair) = self.pairs.get(&key) {
            return Some(pair.clone());
        }

        // Evaluate the key rather than the request, so that one request cannot influence the decision of another.
        let mut input = self.strings.to_value(&key);
        input.as_object_mut().ok()?.insert(self.strings.phase.clone(), self.strings.request.clone());
        let pair = self.evaluate_pair(input)?;

        let rules_weight = if pair.is_shared { 0 } else { pair.weight()? };
        self.reserve(PAIR_WEIGHT + rules_weight + key.peer_dns().len());
        self.pairs.insert(key, pair.clone());
        Some(pair)
    }

    fn evaluate_pair(&mut self, input: Value) -> Option<Pair> {
        let rules = self.execute(PAIR, input)?;
        if let Some(pair) = self.indexed.get(&rules) {
            return Some(pair.clone());
        }

        let count = rules["candidates"].as_set().ok()?.len();
        if count < 2 || self.index_weight >= MAX_INDEX_WEIGHT {
            return Some(Pair { rules, index: None, is_shared: false });
        }

        let pair = Pair { index: self.build_index(&rules, count), rules: rules.clone(), is_shared: true };
        self.index_weight += PAIR_WEIGHT + pair.weight()?;
        self.indexed.insert(rules, pair.clone());
        Some(pair)
    }

    fn build_index(&mut self, rules: &Value, count: usize) -> Option<Value> {
        let mut input = Value::new_object();
        input.as_object_mut().ok()?.insert(self.strings.pair.clone(), rules.clone());

        self.vm.set_max_instructions(MAX_INDEX_INSTRUCTIONS.min(count * MAX_INDEX_INSTRUCTIONS_PER_RULE));
        let index = self.execute(PATH_INDEX, input);
        self.vm.set_max_instructions(MAX_INSTRUCTIONS);

        index.filter(|index| *index != Value::Undefined)
    }

    /// Makes room in the cache for an entry of this weight.
    fn reserve(&mut self, weight: usize) {
        self.cache_weight += weight;

        if self.cache_weight > MAX_CACHE_WEIGHT {
            self.pairs.clear();
            self.cache_weight = weight;
        }
    }

    fn decide_request(&mut self, request: &Input) -> Option<Value> {
        let pair = self.pair(request)?;
        let mut input = self.strings.to_value(request);
        let fields = input.as_object_mut().ok()?;
        fields.insert(self.strings.pair.clone(), pair.rules);

        match pair.index {
            Some(index) if request.path().is_some() => {
                fields.insert(self.strings.index.clone(), index);
                self.execute(INDEXED_DECISION, input)
            }
            _ => self.execute(PAIR_DECISION, input),
        }
    }

    /// Evaluates `decision`. The VM runs first even if there is an interpreter, because it limits the instructions.
    fn evaluate_decision(&mut self, input: Value) -> Option<Value> {
        let result = self.execute(DECISION, input.clone())?;

        match &mut self.interpreter {
            Some(interpreter) if result[&self.strings.allow] == Value::Bool(true) => {
                interpreter.set_input(input);
                interpreter.eval_rule(ENTRY_POINTS[DECISION].to_owned()).ok()
            }
            _ => Some(result),
        }
    }

    fn execute(&mut self, entry_point: usize, input: Value) -> Option<Value> {
        self.vm.set_input(input);
        self.vm.execute_entry_point_by_index(entry_point).ok()
    }
}

impl EngineInstance for RegoInstance {
    fn decide(&mut self, input: &Input) -> Option<Decision> {
        let result = if input.phase() == Phase::Request && self.vm.get_entry_point_count() == ENTRY_POINTS.len() {
            self.decide_request(input)?
        } else {
            self.evaluate_decision(self.strings.to_value(input))?
        };
        self.strings.parse_decision(&result)
    }

    fn evaluate_raw(&mut self, input: &serde_json::Value) -> Option<serde_json::Value> {
        let result = self.evaluate_decision(Value::from(input.clone()))?;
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
    pair: Value,
    index: Value,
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
            pair: "pair".into(),
            index: "index".into(),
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
            site_message: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::bool::weighted;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use serde_json::json;

    use super::*;
    use crate::REGO;
    use crate::data::RuleEntry;
    use crate::input::{Peer, Token};
    use crate::path::CanonicalPath;
    use crate::path::pattern::PathPattern;

    fn instance(modules: &[&str]) -> RegoInstance {
        let by_address = json!({"id": "address", "rank": 0, "methods": {"GET": true}, "prefix": ["/a/"]});
        instance_with_rules(modules, &[by_address])
    }

    /// Returns an instance with a rule `rN` for the prefix `/aN/`, for each `N` below `count`.
    fn instance_with_prefixes(count: usize) -> RegoInstance {
        let rule =
            |n| json!({"id": format!("r{n}"), "rank": n, "methods": {"GET": true}, "prefix": [format!("/a{n}/")]});
        instance_with_rules(&[REGO], &(0..count).map(rule).collect::<Vec<_>>())
    }

    fn instance_with_rules(modules: &[&str], by_address: &[serde_json::Value]) -> RegoInstance {
        let by_token = json!({"id": "token", "rank": 9999, "l4": true, "jwt": {"claims": {}}});
        let port = json!({"cidr": [{"cidr": "10.0.0.0/8", "rules": by_address}], "jwt": {"i": [by_token]}});
        let data = json!({"nova": {"workloads": {"t/w": {"tenant": "t"}}, "ingress": {"t/w": {"web": port}}}});
        let modules = modules.iter().enumerate().map(|(index, text)| (format!("{index}.rego"), (*text).to_owned()));
        RegoEngine::new(&modules.collect::<Vec<_>>(), &data.to_string()).unwrap().new_instance().unwrap()
    }

    fn get(source: [u8; 4], path: &str) -> Input {
        let path = CanonicalPath::parse(path.as_bytes()).unwrap();
        Input::ingress_request("t/w", "web", &Peer::Anonymous, source.into(), "GET", &path)
    }

    #[test]
    fn cached_pair_does_not_leak_grants() {
        let mut instance = instance(&[REGO]);
        let token = Arc::new(Token { issuer: "i".into(), subject: None, claims: [].into() });
        let cases = [
            (get([10; 4], "/b").with_token(token), "token"),
            (get([10; 4], "/a/1"), "address"),
            (get([10; 4], "/b"), ""),
            (get([10; 4], "/a/1").with_method("PUT"), ""),
            (get([11; 4], "/a/1"), ""),
        ];

        for (input, rule) in cases.iter().chain(&cases) {
            assert_eq!(&*instance.decide(input).unwrap().rule_id, *rule, "{input:?}");
        }

        assert_eq!(instance.pairs.len(), 2);
    }

    #[test]
    fn cached_pair_needs_few_instructions() {
        let mut instance = instance(&[REGO]);
        assert!(instance.decide(&get([10; 4], "/a/1")).unwrap().allow);
        instance.vm.set_max_instructions(160);
        assert!(instance.decide(&get([10; 4], "/a/2")).unwrap().allow);
    }

    #[test]
    fn index_skips_other_prefixes() {
        let mut instance = instance_with_prefixes(100);
        instance.pair(&get([10; 4], "/")).unwrap();

        instance.vm.set_max_instructions(220);
        assert_eq!(&*instance.decide(&get([10; 4], "/a99/1")).unwrap().rule_id, "r99");
        assert!(!instance.decide(&get([10; 4], "/b/1")).unwrap().allow);
    }

    #[test]
    fn clients_share_an_index() {
        let mut instance = instance_with_prefixes(100);
        instance.pair(&get([10, 0, 0, 1], "/")).unwrap();
        let weight = instance.cache_weight;

        assert!(instance.pair(&get([10, 0, 0, 2], "/")).unwrap().index.is_some());
        assert_eq!(instance.cache_weight, weight + PAIR_WEIGHT);
    }

    #[test]
    fn skips_index_for_few_large_rules() {
        let exact: BTreeMap<_, _> = (0..250).map(|n| (format!("/{n}"), true)).collect();
        let rules = [0, 1].map(|n| json!({"id": format!("r{n}"), "rank": n, "methods": {"GET": true}, "exact": exact}));
        let mut instance = instance_with_rules(&[REGO], &rules);

        let request = get([10; 4], "/249");
        assert!(instance.pair(&request).unwrap().index.is_none());
        assert_eq!(&*instance.decide(&request).unwrap().rule_id, "r0");
    }

    #[test]
    fn never_rebuilds_an_index() {
        let mut instance = instance_with_prefixes(10);
        instance.cache_weight = MAX_CACHE_WEIGHT;
        instance.pair(&get([10; 4], "/")).unwrap();
        assert_eq!(instance.indexed.len(), 1);

        let mut full = instance_with_prefixes(10);
        full.index_weight = MAX_INDEX_WEIGHT;
        assert_eq!(&*full.decide(&get([10; 4], "/a9/1")).unwrap().rule_id, "r9");
        assert!(full.indexed.is_empty());
    }

    /// Joins up to three segments, from so few choices that paths often overlap.
    fn path(choices: &[&str]) -> impl Strategy<Value = String> + use<> {
        let mut choices: Vec<String> = choices.iter().map(ToString::to_string).collect();
        // Two of these exceed the length of an index key.
        choices.push("l".repeat(63));
        vec(select(choices), 0..4).prop_map(|segments| segments.iter().map(|segment| format!("/{segment}")).collect())
    }

    fn rule() -> impl Strategy<Value = RuleEntry> {
        let pattern = (path(&["a", "ab", "*"]), select(&["/**", "/", "/a", "/*"][..]));
        let parts = (vec(pattern, 1..4), select(&["GET", "PUT", "*"][..]), weighted(0.05), any::<bool>());
        parts.prop_map(|(patterns, method, l4, encoded_slash)| {
            let mut rule = RuleEntry { l4, encoded_slash, ..RuleEntry::default() };
            rule.methods.insert(method.to_owned(), true);
            for (start, end) in patterns {
                rule.add_path(PathPattern::parse(&(start + end)).unwrap());
            }
            rule
        })
    }

    proptest! {
        #[test]
        fn index_selects_same_rule(
            rules in vec(rule(), 2..10),
            paths in vec((path(&["a", "ab", "a%2Fa"]), select(&["/", "/a", "/a;x"][..])), 12),
        ) {
            let mut rules: Vec<_> = rules.iter().map(|rule| json!(rule)).collect();
            for (position, rule) in rules.iter_mut().enumerate() {
                rule["id"] = json!(format!("r{position}"));
                rule["credential"] = json!(format!("c{position}"));
                rule["rank"] = json!(position * 7 % 11);
            }

            let mut instance = instance_with_rules(&[REGO], &rules);
            instance.vm.set_execution_timer_config(None);
            for (start, end) in paths {
                let request = get([10; 4], &(start + end));
                prop_assert!(instance.pair(&request).unwrap().index.is_some());

                let linear = instance.execute(DECISION, instance.strings.to_value(&request)).unwrap();
                prop_assert_eq!(instance.decide_request(&request).unwrap(), linear, "{:?}", request);
            }
        }
    }

    #[test]
    fn clears_full_pair_cache() {
        let mut instance = instance(&[REGO]);
        instance.cache_weight = MAX_CACHE_WEIGHT - 2 * PAIR_WEIGHT;
        for (source, cached) in [(1, 1), (2, 2), (3, 1), (4, 2)] {
            instance.pair(&get([source; 4], "/")).unwrap();
            assert_eq!(instance.pairs.len(), cached);
        }
    }

    #[test]
    fn custom_rego_bypasses_pair_cache() {
        let rule = r#"candidates contains {"id": "open", "rank": 9, "l4": true} if input.path == "/open""#;
        let edited = format!("{REGO}\n{rule}");
        let added = format!("package nova.authz\n{rule}");
        for mut instance in [instance(&[&edited]), instance(&[REGO, &added])] {
            assert!(instance.decide(&get([11; 4], "/open")).unwrap().allow);
            assert!(!instance.decide(&get([11; 4], "/closed")).unwrap().allow);
        }
    }
}
