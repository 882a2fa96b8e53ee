//! Site modules: an administrator's own Rego in the package `nova.site`, whose `deny` set overrides any grant.
//!
//! ```text
//!   Input --engine--> Decision --allowed?--> each module's `deny` --not empty--> site_denied
//!                                                                 --error------> engine_error
//! ```
//!
//! A module can only narrow, because it shares no engine with the bundle's policy or with another module. It runs on
//! regorus's interpreter, whatever the bundle's engine is. The regorus VM is not suitable: it turns errors and
//! conflicts inside a rule into an undefined result even in strict mode, and here that would allow the call.

mod check;
mod error;
mod inputs;
mod negation;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::terminal::escape;
use regorus::Value;
use regorus::unstable::{Module, Parser, Source};
use regorus::utils::limits::ExecutionTimerConfig;

pub use self::error::{SiteModuleError, SiteProblem};
use self::inputs::Interpretation;
use crate::data::{NodeData, SiteSources};
use crate::decision::{Decision, DecisionReason};
use crate::input::{Input, McpMessage};
use crate::modules::{ComplexityBudget, regex, summarize};
pub use crate::modules::{MAX_SITE_MODULES, SITE_DIR};

/// Maximum size of a site module, in bytes.
pub const MAX_MODULE_BYTES: usize = 64 * 1024;
/// Maximum length of [`Decision::site_message`], in bytes.
pub const MAX_MESSAGE_LEN: usize = 256;
/// Limit on the interpreter's steps for one module and decision. A comparison takes about ten.
const MAX_STEPS: usize = 100_000;
/// A built-in takes one step however long its arguments are, so a step costs more with each of these bytes of path.
const PATH_BYTES_PER_STEP: usize = 1024;
const DENY_RULE: &str = "data.nova.site.deny";

/// The site modules of a bundle. Each thread evaluates its own clone, which shares the parsed modules.
#[derive(Clone, Default)]
pub struct SitePolicy {
    modules: Vec<SiteModule>,
}

/// A valid site module.
#[derive(Clone)]
pub struct SiteModule {
    name: String,
    helpers: BTreeSet<String>,
    reads_mcp: bool,
    engine: regorus::Engine,
}

impl SitePolicy {
    /// Compiles each of `sources`.
    ///
    /// # Errors
    /// Returns the first problem of the first invalid module.
    pub fn new(sources: &SiteSources) -> Result<Self, SiteModuleError> {
        let modules = sources.iter().map(|(name, text)| SiteModule::new(name, text));
        Ok(Self { modules: modules.collect::<Result<_, _>>()? })
    }

    /// Returns `decision`, which the rules in `data` made for `input`, unless it allows a call that a module denies.
    pub fn narrow(&mut self, data: &NodeData, input: &Input, decision: Decision) -> Decision {
        if self.modules.is_empty() || !decision.allow {
            return decision;
        }

        if input.mcp_method() == Some(McpMessage::UNPARSED)
            && let Some(module) = self.modules.iter().find(|module| module.reads_mcp)
        {
            return module.denial(DecisionReason::SiteDenied, "the MCP message could not be parsed");
        }

        let interpretations = inputs::interpretations(data, input, &decision);
        let steps = step_limit(input, interpretations.len());

        for interpretation in &interpretations {
            if let Some(denial) = self.modules.iter_mut().find_map(|module| module.evaluate(interpretation, steps)) {
                return denial;
            }
        }

        decision
    }
}

impl SiteModule {
    /// Parses and checks the source `text` of the file `name`.
    ///
    /// # Errors
    /// Returns the first [`SiteProblem`].
    pub fn new(name: &str, text: &str) -> Result<Self, SiteModuleError> {
        let invalid = |problem| SiteModuleError { file: name.to_owned(), line: None, problem };
        if text.len() > MAX_MODULE_BYTES {
            return Err(invalid(SiteProblem::TooLarge(MAX_MODULE_BYTES)));
        }

        let module = parse(name, text).map_err(invalid)?;
        let helpers = check::check(&module)?;
        let engine = compile(name, text, &module).map_err(invalid)?;

        // Searching the text also finds indirect reads, as with `object.get`.
        let reads_mcp = text.contains("mcp_tool") || text.contains("mcp_method");
        Ok(Self { name: name.to_owned(), helpers, reads_mcp, engine })
    }

    /// Returns the names of the module's rules and functions, other than `deny`.
    pub fn helpers(&self) -> &BTreeSet<String> {
        &self.helpers
    }

    /// Returns a denial, unless `deny` is empty.
    fn evaluate(&mut self, Interpretation { input, note }: &Interpretation, steps: NonZeroU32) -> Option<Decision> {
        // A timer that has expired at its first check counts steps, so the outcome does not depend on the load.
        self.engine.set_execution_timer_config(ExecutionTimerConfig { limit: Duration::ZERO, check_interval: steps });
        self.engine.set_input(input.clone());

        let outcome = catch_unwind(AssertUnwindSafe(|| self.engine.eval_rule(DENY_RULE.to_owned())));
        let failure = match outcome {
            Ok(Ok(Value::Set(messages))) if messages.is_empty() => return None,
            Ok(Ok(Value::Set(messages))) => {
                let messages: Vec<_> = messages.iter().take(MAX_MESSAGE_LEN).map(message_text).collect();
                return Some(self.denial(DecisionReason::SiteDenied, &(messages.join("; ") + note)));
            }
            Ok(Ok(_)) => "`deny` is not a set".to_owned(),
            // regorus keeps only the text of an error inside a function.
            Ok(Err(error)) if error.to_string().contains("exceeded time limit") => format!("more than {steps} steps"),
            Ok(Err(error)) => summarize(&error),
            Err(_panic) => "regorus panicked; report this with the module".to_owned(),
        };

        // A clone has none of the state of the interrupted evaluation.
        self.engine = self.engine.clone();
        Some(self.denial(DecisionReason::EngineError, &(failure + note)))
    }

    /// The text may quote the request, so it is treated as hostile.
    fn denial(&self, reason: DecisionReason, text: &str) -> Decision {
        let start = &text[..text.floor_char_boundary(MAX_MESSAGE_LEN)];
        let mut message = escape(&format!("{}: {start}", self.name));
        message.truncate(MAX_MESSAGE_LEN);

        Decision { site_message: Some(Arc::new(message)), ..Decision::deny(reason) }
    }
}

fn parse(name: &str, text: &str) -> Result<Module, SiteProblem> {
    ComplexityBudget::default().charge(text).map_err(syntax_error)?;

    let source = Source::from_contents(name.to_owned(), text.to_owned()).map_err(syntax_error)?;
    let mut parser = Parser::new(&source).map_err(syntax_error)?;
    parser.enable_rego_v1().map_err(syntax_error)?;
    parser.parse().map_err(syntax_error)
}

/// Returns an engine that evaluates `module` as OPA would, because that is where its author tests it.
fn compile(name: &str, text: &str, module: &Module) -> Result<regorus::Engine, SiteProblem> {
    let mut engine = regorus::Engine::new();
    engine.set_strict_builtin_errors(true);
    engine.add_policy(name.to_owned(), negation::rewrite(text, module)).map_err(syntax_error)?;

    engine
        .add_extension("regex.match".to_owned(), 2, regex::ascii_match(&module.package.refr))
        .map_err(syntax_error)?;
    engine.compile_with_entrypoint(&DENY_RULE.into()).map_err(syntax_error)?;
    Ok(engine)
}

fn syntax_error(error: impl std::fmt::Display) -> SiteProblem {
    SiteProblem::Syntax(summarize(&error))
}

/// Returns a module's steps for each interpretation. They share the limit, because the client chooses their number.
fn step_limit(input: &Input, interpretations: usize) -> NonZeroU32 {
    let step_cost = 1 + input.path().unwrap_or_default().len() / PATH_BYTES_PER_STEP;
    let steps = MAX_STEPS / (interpretations * step_cost);
    u32::try_from(steps).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN)
}

fn message_text(message: &Value) -> String {
    match message {
        Value::String(text) => text.to_string(),
        other => serde_json::to_string(other).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_panic_fails_only_its_call() {
        // This bypasses the checks, because no module that passes them is known to panic.
        let text = "package nova.site\ndeny contains 1 if not object.subset([1], input.peer_dns)";
        let engine = compile("a.rego", text, &parse("a.rego", text).unwrap()).unwrap();
        let mut module = SiteModule { name: "a.rego".to_owned(), helpers: BTreeSet::new(), reads_mcp: false, engine };
        let mut evaluate = |names: &[u8]| {
            let input = serde_json::json!({"peer_dns": names}).into();
            module.evaluate(&Interpretation { input, note: "" }, NonZeroU32::MAX)
        };

        let denial = evaluate(&[]).unwrap();
        assert_eq!(denial.reason, DecisionReason::EngineError);
        assert!(denial.site_message.unwrap().contains("panicked"));
        assert_eq!(evaluate(&[1]), None);
    }
}
