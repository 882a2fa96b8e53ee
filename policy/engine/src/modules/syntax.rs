//! Flattens the syntax tree of a rule, for which regorus has no visitor.

use std::collections::BTreeSet;

use regorus::unstable::{AssignOp, Expr, Literal, Parser, Query, Ref, Rule, RuleBody, RuleHead, Span};

/// One definition of a rule or a function.
pub(crate) struct Definition<'m> {
    /// The reference that it defines.
    pub(crate) head: &'m Ref<Expr>,
    /// All other expressions at any depth, except for the names of called functions.
    pub(crate) expressions: Vec<&'m Expr>,
    /// The variables that it declares, which hide rules of the same name.
    pub(crate) locals: BTreeSet<&'m str>,
    /// Its `with` modifiers.
    pub(crate) modifiers: Vec<&'m Span>,
    /// The objects that it matches values against.
    pub(crate) object_patterns: Vec<&'m Span>,
    pub(crate) negations: Vec<Negation<'m>>,
    /// The values for which OPA tries something else if they are undefined: an `else`, or the next iteration.
    pub(crate) fallible_values: Vec<&'m Expr>,
    pub(crate) kind: DefinitionKind,
}

/// A statement `not EXPRESSION`.
pub(crate) struct Negation<'m> {
    pub(crate) span: &'m Span,
    pub(crate) expression: &'m Expr,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DefinitionKind {
    /// A rule with `contains`.
    Set,
    Function,
    Value,
}

impl<'m> Definition<'m> {
    pub(crate) fn new(rule: &'m Rule) -> Self {
        match rule {
            Rule::Default { refr, args, value, .. } => {
                let kind = if args.is_empty() { DefinitionKind::Value } else { DefinitionKind::Function };
                let mut definition = Self::empty(refr, kind);
                definition.visit(value);
                definition
            }
            Rule::Spec { head, bodies, .. } => {
                let mut definition = Self::from_head(head);
                for body in bodies {
                    definition.visit_all(body.assign.iter().map(|assign| &assign.value));
                    definition.visit_query(&body.query);
                }

                definition.find_fallible_values(head, bodies);
                definition
            }
        }
    }

    /// Returns the first part of the head, such as `a` for `a.b[c]`.
    pub(crate) fn name(&self) -> &'m str {
        root(self.head)
    }

    fn from_head(head: &'m RuleHead) -> Self {
        let (refr, kind, args, value) = match head {
            RuleHead::Set { refr, key, .. } => (refr, DefinitionKind::Set, &[][..], key.as_ref()),
            RuleHead::Compr { refr, assign, .. } => {
                (refr, DefinitionKind::Value, &[][..], assign.as_ref().map(|assign| &assign.value))
            }
            RuleHead::Func { refr, args, assign, .. } => {
                (refr, DefinitionKind::Function, &args[..], assign.as_ref().map(|assign| &assign.value))
            }
        };

        let mut definition = Self::empty(refr, kind);
        definition.visit_keys(refr);
        definition.declare(args);
        definition.visit_all(value);
        definition
    }

    fn empty(head: &'m Ref<Expr>, kind: DefinitionKind) -> Self {
        Self {
            head,
            expressions: Vec::new(),
            locals: BTreeSet::new(),
            modifiers: Vec::new(),
            object_patterns: Vec::new(),
            negations: Vec::new(),
            fallible_values: Vec::new(),
            kind,
        }
    }

    fn find_fallible_values(&mut self, head: &'m RuleHead, bodies: &'m [RuleBody]) {
        let (RuleHead::Compr { assign: head_value, .. } | RuleHead::Func { assign: head_value, .. }) = head else {
            return;
        };

        let is_unbound = |index: &Expr| variable(index).is_some_and(|name| name == "_" || !self.locals.contains(name));
        let has_wildcard = self
            .expressions
            .iter()
            .any(|expression| matches!(expression, Expr::RefBrack { index, .. } if is_unbound(index)));

        for (position, body) in bodies.iter().enumerate() {
            let mut literals = body.query.stmts.iter().map(|statement| &statement.literal);
            let iterates = has_wildcard
                || literals.any(|literal| matches!(literal, Literal::SomeIn { .. } | Literal::SomeVars { .. }));
            let has_else = bodies.get(position + 1).is_some_and(|next| next.is_else);

            let assign = if body.is_else { &body.assign } else { head_value };
            if let Some(assign) = assign.as_ref().filter(|_| iterates || has_else) {
                self.fallible_values.push(&assign.value);
            }
        }
    }

    fn visit_keys(&mut self, reference: &'m Expr) {
        match reference {
            Expr::RefDot { refr, .. } => self.visit_keys(refr),
            Expr::RefBrack { refr, index, .. } => {
                self.visit_keys(refr);
                self.visit(index);
            }
            _ => {}
        }
    }

    fn visit_query(&mut self, query: &'m Query) {
        for statement in &query.stmts {
            self.modifiers.extend(statement.with_mods.iter().map(|modifier| &modifier.span));

            match &statement.literal {
                Literal::Expr { expr, .. } => self.visit(expr),
                Literal::NotExpr { span, expr } => {
                    self.negations.push(Negation { span, expression: expr });
                    self.visit(expr);
                }
                Literal::SomeVars { vars, .. } => self.locals.extend(vars.iter().map(Span::text)),
                Literal::SomeIn { key, value, collection, .. } => {
                    self.declare(key.iter().chain([value]));
                    self.visit(collection);
                }
                Literal::Every { key, value, domain, query, .. } => {
                    self.locals.extend(key.iter().chain([value]).map(Span::text));
                    self.visit(domain);
                    self.visit_query(query);
                }
            }
        }
    }

    fn declare(&mut self, patterns: impl IntoIterator<Item = &'m Ref<Expr>>) {
        let start = self.expressions.len();
        for pattern in patterns {
            self.find_object_patterns(pattern);
            self.visit(pattern);
        }
        self.locals.extend(self.expressions.iter().skip(start).copied().filter_map(variable));
    }

    fn find_object_patterns(&mut self, pattern: &'m Expr) {
        match pattern {
            Expr::Object { span, .. } => self.object_patterns.push(span),
            Expr::Array { items, .. } => items.iter().for_each(|item| self.find_object_patterns(item)),
            _ => {}
        }
    }

    fn visit_all(&mut self, expressions: impl IntoIterator<Item = &'m Ref<Expr>>) {
        for expression in expressions {
            self.visit(expression);
        }
    }

    fn visit(&mut self, expression: &'m Expr) {
        self.expressions.push(expression);

        match expression {
            Expr::String { .. }
            | Expr::RawString { .. }
            | Expr::Number { .. }
            | Expr::Bool { .. }
            | Expr::Null { .. }
            | Expr::Var { .. } => {}
            Expr::Array { items, .. } | Expr::Set { items, .. } | Expr::Call { params: items, .. } => {
                self.visit_all(items);
            }
            Expr::Object { fields, .. } => self.visit_all(fields.iter().flat_map(|(_, key, value)| [key, value])),
            Expr::ArrayCompr { term, query, .. } | Expr::SetCompr { term, query, .. } => {
                self.visit(term);
                self.visit_query(query);
            }
            Expr::ObjectCompr { key, value, query, .. } => {
                self.visit_all([key, value]);
                self.visit_query(query);
            }
            Expr::UnaryExpr { expr, .. } | Expr::RefDot { refr: expr, .. } => self.visit(expr),
            Expr::AssignExpr { op: AssignOp::ColEq, lhs, rhs, .. } => {
                self.declare([lhs]);
                self.visit(rhs);
            }
            Expr::AssignExpr { lhs, rhs, .. } => {
                self.find_object_patterns(lhs);
                self.find_object_patterns(rhs);
                self.visit_all([lhs, rhs]);
            }
            Expr::RefBrack { refr, index, .. } => {
                self.find_object_patterns(index);
                self.visit_all([refr, index]);
            }
            Expr::BinExpr { lhs, rhs, .. } | Expr::BoolExpr { lhs, rhs, .. } | Expr::ArithExpr { lhs, rhs, .. } => {
                self.visit_all([lhs, rhs]);
            }
            Expr::Membership { key, value, collection, .. } => self.visit_all(key.iter().chain([value, collection])),
        }
    }
}

/// Returns the name of a plain variable.
pub(crate) fn variable(expression: &Expr) -> Option<&str> {
    if let Expr::Var { span, .. } = expression { Some(span.text()) } else { None }
}

/// Returns the value of a quoted or raw string.
pub(crate) fn string_literal(expression: &Expr) -> Option<&str> {
    let (Expr::String { value, .. } | Expr::RawString { value, .. }) = expression else { return None };
    value.as_string().ok().map(|text| &**text)
}

/// Returns the variable with which a reference starts, or an empty string.
pub(crate) fn root(reference: &Expr) -> &str {
    match reference {
        Expr::RefDot { refr, .. } | Expr::RefBrack { refr, .. } => root(refr),
        other => variable(other).unwrap_or_default(),
    }
}

/// Returns the parts of a reference, or none if it is computed.
pub(crate) fn components(reference: &Ref<Expr>) -> Vec<String> {
    let spans = Parser::get_path_ref_components(reference).unwrap_or_default();
    spans.iter().map(|span| span.text().to_owned()).collect()
}

/// Returns `NAME` for the expressions `input.NAME` and `input["NAME"]`.
pub(crate) fn input_field(expression: &Expr) -> Option<&str> {
    let (object, field) = match expression {
        Expr::RefDot { refr, field: (field, _), .. } => (refr, field),
        Expr::RefBrack { refr, index, .. } if matches!(**index, Expr::String { .. }) => (refr, index.span()),
        _ => return None,
    };
    (variable(object) == Some("input")).then(|| field.text())
}

/// Returns the arguments of a call or an operator, the items of a collection, or the keys of a reference.
pub(crate) fn operands(expression: &Expr) -> Vec<&Expr> {
    match expression {
        Expr::Array { items, .. } | Expr::Set { items, .. } | Expr::Call { params: items, .. } => {
            items.iter().map(AsRef::as_ref).collect()
        }
        Expr::Object { fields, .. } => fields.iter().flat_map(|(_, key, value)| [&**key, &**value]).collect(),
        Expr::UnaryExpr { expr, .. } => vec![expr],
        Expr::RefDot { refr, .. } => operands(refr),
        Expr::RefBrack { refr, index, .. } => [operands(refr), vec![index]].concat(),
        Expr::BinExpr { lhs, rhs, .. }
        | Expr::BoolExpr { lhs, rhs, .. }
        | Expr::ArithExpr { lhs, rhs, .. }
        | Expr::AssignExpr { lhs, rhs, .. } => vec![lhs, rhs],
        Expr::Membership { key, value, collection, .. } => {
            key.iter().chain([value, collection]).map(AsRef::as_ref).collect()
        }
        _ => Vec::new(),
    }
}
