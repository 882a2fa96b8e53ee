//! The patterns of `.dockerignore`, translated to regular expressions as in `moby/patternmatcher`.

use std::path::Path;

use nova_images::flatten::clean;
use regex::RegexSet;

/// The paths to leave out of a build context.
#[derive(Debug)]
pub struct IgnoreRules {
    patterns: Vec<Pattern>,
    expressions: RegexSet,
}

#[derive(Debug)]
struct Pattern {
    text: String,
    is_exception: bool,
}

impl IgnoreRules {
    /// Parses a file. An invalid pattern is an error, since skipping it would expose the files that it was meant for.
    pub fn parse(text: &str) -> Result<Self, regex::Error> {
        let mut patterns = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#')) {
            let exception = line.trim().strip_prefix('!');
            let text = clean(Path::new(exception.unwrap_or(line).trim())).display().to_string();
            if !text.is_empty() {
                patterns.push(Pattern { text, is_exception: exception.is_some() });
            }
        }

        let expressions = RegexSet::new(patterns.iter().map(Pattern::to_regex))?;
        Ok(Self { patterns, expressions })
    }

    /// Returns whether a path, relative to the context, is left out.
    pub fn excludes(&self, path: &str) -> bool {
        let last = self.expressions.matches(path).into_iter().next_back();
        !path.is_empty() && last.is_some_and(|index| !self.patterns[index].is_exception)
    }

    /// Returns whether an exception could match a path in `dir`.
    pub fn may_include_below(&self, dir: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.is_exception && pattern.may_match_below(dir))
    }
}

impl Pattern {
    /// The result also matches everything below a matching directory.
    fn to_regex(&self) -> String {
        let mut expression = String::new();
        let mut is_in_class = false;
        let mut characters = self.text.chars().peekable();

        while let Some(character) = characters.next() {
            match character {
                '\\' => expression += &regex::escape(&characters.next().unwrap_or('\\').to_string()),
                '[' | ']' if is_in_class == (character == ']') => {
                    is_in_class = !is_in_class;
                    expression.push(character);
                }
                '^' | '-' if is_in_class => expression.push(character),
                '*' if !is_in_class && characters.next_if_eq(&'*').is_some() => {
                    expression += if characters.next_if_eq(&'/').is_some() { "(?:.*/)?" } else { ".*" };
                }
                '*' if !is_in_class => expression += "[^/]*",
                '?' if !is_in_class => expression += "[^/]",
                _ => expression += &regex::escape(&character.to_string()),
            }
        }

        format!("(?s)^{expression}(?:/|$)")
    }

    fn may_match_below(&self, dir: &str) -> bool {
        let mut parts = self.text.split('/');
        for name in dir.split('/') {
            match parts.next() {
                Some(part) if part.contains("**") => return true,
                Some(part) if part == name || part.contains(['*', '?', '[', '\\']) => {}
                _ => return false,
            }
        }

        parts.next().is_some()
    }
}
