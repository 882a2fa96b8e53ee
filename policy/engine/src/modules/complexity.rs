//! Complexity limits that are checked before Rego is passed to the regorus parser.
//!
//! The parser backtracks over the first element of every bracket, trying it once as a comprehension, so a token nested
//! in twenty brackets is parsed a million times. Walking the syntax tree also uses a stack frame for each operator in a
//! chain. Even a signed bundle must not be able to hang a thread or crash the process while it is being loaded.

/// Maximum total size of a bundle's Rego, in bytes.
const MAX_BYTES: usize = 1024 * 1024;
/// Maximum total token reads, assuming that every enclosing bracket doubles the reads of a token.
const MAX_READS: u64 = 1 << 19;
/// Cap on the nesting depth used as a shift amount. A single token at this depth already exceeds [`MAX_READS`].
const MAX_COUNTED_DEPTH: usize = 40;
/// Maximum number of operators and reference steps in one expression, including those of its enclosing expressions.
const MAX_CHAIN: usize = 64;
/// Maximum number of consecutive minus signs.
const MAX_SIGNS: usize = 8;
/// Keywords that act as infix operators.
const INFIX_KEYWORDS: [&str; 6] = ["in", "or", "and", "with", "as", "else"];

/// The limit that a module exceeds.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ComplexityError {
    #[error("the bundle contains more than 1 MiB of Rego")]
    Size,
    #[error("brackets are nested too deeply, or there are too many tokens")]
    ParseCost,
    #[error("an expression has too many operators")]
    Operators,
    #[error("too many consecutive minus signs")]
    MinusSigns,
}

/// The remaining size and parse cost allowed for the modules of one bundle.
pub(crate) struct ComplexityBudget {
    bytes: usize,
    reads: u64,
}

impl Default for ComplexityBudget {
    fn default() -> Self {
        Self { bytes: MAX_BYTES, reads: MAX_READS }
    }
}

impl ComplexityBudget {
    /// Deducts the cost of one module, failing if any limit is exceeded.
    pub(crate) fn charge(&mut self, text: &str) -> Result<(), ComplexityError> {
        self.bytes = self.bytes.checked_sub(text.len()).ok_or(ComplexityError::Size)?;
        let mut expression = ExpressionState::default();
        for (token, starts_line) in Tokens(text) {
            expression.add(&token, starts_line)?;
            let reads = 1 << expression.enclosing.len().min(MAX_COUNTED_DEPTH);
            self.reads = self.reads.checked_sub(reads).ok_or(ComplexityError::ParseCost)?;
        }

        Ok(())
    }
}

/// Operator counts for the expression being scanned.
#[derive(Default)]
struct ExpressionState {
    /// The operator count of the enclosing expression, for each open bracket.
    enclosing: Vec<usize>,
    /// The operator count at the current nesting level.
    current: usize,
    /// The total operator count across all levels.
    chain: usize,
    signs: usize,
    /// Whether the previous token was an operator that needs a right operand.
    after_operator: bool,
}

impl ExpressionState {
    fn add(&mut self, token: &Token<'_>, starts_line: bool) -> Result<(), ComplexityError> {
        let is_operator = token.is_operator();
        // A newline ends the expression unless it is next to an operator.
        if starts_line && !is_operator && !self.after_operator {
            self.end_expression();
        }

        match token {
            Token::Punct(b'[' | b'(' | b'{') => {
                self.count_operator();
                self.enclosing.push(std::mem::take(&mut self.current));
            }
            Token::Punct(b']' | b')' | b'}') => {
                self.end_expression();
                self.current = self.enclosing.pop().unwrap_or(0);
            }
            Token::Punct(b',' | b';') => self.end_expression(),
            _ if is_operator => self.count_operator(),
            _ => {}
        }

        self.signs = if matches!(token, Token::Punct(b'-')) { self.signs + 1 } else { 0 };
        self.after_operator = is_operator;

        match (self.chain > MAX_CHAIN, self.signs > MAX_SIGNS) {
            (true, _) => Err(ComplexityError::Operators),
            (_, true) => Err(ComplexityError::MinusSigns),
            _ => Ok(()),
        }
    }

    fn count_operator(&mut self) {
        self.current += 1;
        self.chain += 1;
    }

    fn end_expression(&mut self) {
        self.chain -= self.current;
        self.current = 0;
    }
}

/// A coarse Rego token.
enum Token<'t> {
    Word(&'t str),
    Punct(u8),
    StringLiteral,
}

impl Token<'_> {
    fn is_operator(&self) -> bool {
        match self {
            Self::Word(word) => INFIX_KEYWORDS.contains(word),
            Self::Punct(byte) => b"+-*/%|&=<>!.:".contains(byte),
            Self::StringLiteral => false,
        }
    }
}

/// A tokenizer that yields each token and whether it starts a line.
struct Tokens<'t>(&'t str);

impl<'t> Iterator for Tokens<'t> {
    type Item = (Token<'t>, bool);

    fn next(&mut self) -> Option<Self::Item> {
        let mut starts_line = false;
        loop {
            let text = self.0.trim_start_matches(|char: char| char.is_ascii_whitespace());
            starts_line |= self.0[..self.0.len() - text.len()].contains('\n');

            match text.strip_prefix('#') {
                Some(comment) => {
                    starts_line = true;
                    self.0 = comment.split_once('\n').map_or("", |(_, rest)| rest);
                }
                None => {
                    self.0 = text;
                    break;
                }
            }
        }

        let next_char = self.0.chars().next()?;
        let is_word = |char: char| char.is_ascii_alphanumeric() || char == '_' || !char.is_ascii();
        let (token, rest) = match next_char {
            '"' => (Token::StringLiteral, skip_string(&self.0[1..])),
            '`' => (Token::StringLiteral, self.0[1..].split_once('`').map_or("", |(_, rest)| rest)),
            _ if is_word(next_char) => {
                let end = self.0.find(|char| !is_word(char)).unwrap_or(self.0.len());
                let (word, rest) = self.0.split_at(end);
                (Token::Word(word), rest)
            }
            // Every other character is ASCII.
            _ => (Token::Punct(self.0.as_bytes()[0]), &self.0[1..]),
        };

        self.0 = rest;
        Some((token, starts_line))
    }
}

/// Returns the text after a string literal. `text` starts just after the opening quote.
fn skip_string(text: &str) -> &str {
    let mut escaped = false;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return &text[index + 1..],
            _ => {}
        }
    }

    ""
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<(), ComplexityError> {
        ComplexityBudget::default().charge(text)
    }

    #[test]
    fn rejects_overly_complex_rego() {
        for bad in [
            "[".repeat(20),
            format!("x := {}", "{".repeat(60)),
            format!("x := {}", "([{".repeat(10)),
            "[[[[[[[[[[[[1]]]]]]]]]]]]\n".repeat(1_000),
            format!("x := {}1", "-".repeat(9)),
            format!("x := {}1", "- # a sign\n".repeat(9)),
            format!("x := 1{}", "+1".repeat(70)),
            format!("x := 1{}", "+\n1".repeat(70)),
            format!("x := 1{}", "\n+ 1".repeat(70)),
            format!("x := 1{}", "+ # and\n1".repeat(70)),
            format!("x := {{1}}{}", "|{1}".repeat(70)),
            format!("x if 1{}", " in\na".repeat(70)),
            format!("x := a{}", "[\n0]".repeat(70)),
            format!("x := data{}", ".a".repeat(70)),
            format!("x := {}", "(1+1+1+1+1+".repeat(12)),
            "a".repeat(MAX_BYTES + 1),
        ] {
            assert!(check(&bad).is_err(), "{}", &bad[..bad.len().min(60)]);
        }
    }

    #[test]
    fn accepts_ordinary_rego_and_skips_strings() {
        let rule = "x if {\n\tsome y in input.z[_].a\n\ty == {\"a\": [1, 2, {\"b\": f(y)}]}\n}\n\n";
        for good in [
            crate::REGO.to_owned(),
            format!("x := \"{}\"\ny := `{}`\n# {}\n", "[".repeat(100), "[".repeat(100), "-".repeat(100)),
            format!("x := \"\\\"{}\"", "[".repeat(100)),
            rule.repeat(300),
            "x := a.b.c + 1\n".repeat(1_000),
            format!("x := [{}]", "a.b + 1, ".repeat(1_000)),
            format!("x if {{\n{}}}\n", "\ta.b == 1\n".repeat(1_000)),
        ] {
            assert_eq!(check(&good), Ok(()), "{}", &good[..good.len().min(60)]);
        }

        let mut budget = ComplexityBudget::default();
        assert!((0..100).any(|_| budget.charge(&rule.repeat(300)).is_err()), "all modules share one budget");
    }
}
