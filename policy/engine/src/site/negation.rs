//! Gives `not` the meaning that it has in OPA.
//!
//! OPA evaluates the operands of a negated call before the negation, so `not startswith(input.path, "/a")` is undefined
//! without a path. In regorus it is true, which denies every connection or, in an exemption, exempts it.

use regorus::unstable::{BoolOp, Expr, Module};

use crate::modules::syntax::{Definition, Negation, operands, variable};

struct Insertion {
    offset: usize,
    text: String,
}

/// Returns `source` with each `not f(x)` of its `module` replaced by `true in [true | [x]; not f(x)]`. An array is
/// undefined if an item is, and a comprehension also fits a rule without braces.
pub(super) fn rewrite(source: &str, module: &Module) -> String {
    let mut insertions = Vec::new();

    for Negation { span, expression } in module.policy.iter().flat_map(|rule| Definition::new(rule).negations) {
        let operands = evaluated_first(expression);
        if operands.is_empty() {
            continue;
        }

        // The span of a string omits its quotes.
        let end = span.end as usize;
        let end = end + usize::from(source[end..].starts_with(['"', '`']));

        let prefix = format!("true in [true | [{}]; ", operands.join(", "));
        insertions.push(Insertion { offset: span.start as usize, text: prefix });
        insertions.push(Insertion { offset: end, text: "]".to_owned() });
    }

    insertions.sort_by_key(|insertion| insertion.offset);
    let mut rewritten = source.to_owned();
    for Insertion { offset, text } in insertions.iter().rev() {
        rewritten.insert_str(*offset, text);
    }

    rewritten
}

/// Returns the source text of the terms that OPA moves out of the negation of `expression`.
fn evaluated_first(expression: &Expr) -> Vec<&str> {
    let is_equality = matches!(expression, Expr::BoolExpr { op: BoolOp::Eq, .. } | Expr::AssignExpr { .. });
    let mut terms = Vec::new();

    for operand in operands(expression) {
        // A reference that is compared for equality stays, although its keys move.
        if is_equality && !matches!(operand, Expr::Call { .. }) {
            terms.extend(operands(operand).into_iter().flat_map(possibly_undefined));
        } else {
            terms.extend(possibly_undefined(operand));
        }
    }

    terms
}

/// Returns the source text of the outermost references and calls in `expression`.
fn possibly_undefined(expression: &Expr) -> Vec<&str> {
    match expression {
        _ if variable(expression) == Some("_") => Vec::new(),
        Expr::Var { span, .. } | Expr::RefDot { span, .. } | Expr::RefBrack { span, .. } | Expr::Call { span, .. } => {
            vec![span.text()]
        }
        _ => operands(expression).into_iter().flat_map(possibly_undefined).collect(),
    }
}
