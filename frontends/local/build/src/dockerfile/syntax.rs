//! Splits a Dockerfile into instructions (Dockerfile reference, "Format").

use std::str::Lines;

/// An instruction, a comment or a blank line.
#[derive(Default)]
pub(super) struct Instruction {
    /// The lines as they were written, without here-documents.
    pub(super) source: String,
    /// In upper case.
    pub(super) keyword: String,
    pub(super) flags: Vec<String>,
    /// The text after the flags, on one line.
    pub(super) arguments: String,
    pub(super) heredocs: String,
}

pub(super) fn instructions(text: &str) -> impl Iterator<Item = Instruction> {
    let text = text.trim_start_matches('\u{feff}');
    let escape = escape_character(text);

    let mut lines = text.lines();
    std::iter::from_fn(move || Instruction::read(&mut lines, escape))
}

/// Splits at white space outside quotes.
pub(super) fn words(mut text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    while !text.is_empty() {
        words.push(take_word(&mut text));
    }

    words
}

impl Instruction {
    fn read(lines: &mut Lines<'_>, escape: char) -> Option<Self> {
        let mut instruction = Self::default();
        let line = join_lines(lines, escape, &mut instruction.source);
        if instruction.source.is_empty() {
            return None;
        }

        let mut rest = line.trim();
        instruction.keyword = take_word(&mut rest).to_ascii_uppercase();
        while rest.starts_with("--") {
            instruction.flags.push(take_word(&mut rest).to_owned());
        }
        instruction.arguments = rest.to_owned();

        if matches!(instruction.keyword.as_str(), "RUN" | "COPY" | "ADD" | "ONBUILD") {
            for delimiter in words(rest).into_iter().filter_map(heredoc_delimiter) {
                instruction.read_heredoc(lines, delimiter);
            }
        }

        Some(instruction)
    }

    fn read_heredoc(&mut self, lines: &mut Lines<'_>, delimiter: &str) {
        for line in lines {
            self.heredocs.extend([line, "\n"]);
            if line.trim_start_matches('\t') == delimiter {
                break;
            }
        }
    }
}

fn escape_character(text: &str) -> char {
    let mut directives = text.lines().map_while(|line| line.strip_prefix('#')?.split_once('='));
    let is_backtick = directives.any(|(key, value)| key.trim().eq_ignore_ascii_case("escape") && value.trim() == "`");
    if is_backtick { '`' } else { '\\' }
}

/// Returns the next line with its continuations and without comments, and adds the original text to `source`.
fn join_lines(lines: &mut Lines<'_>, escape: char, source: &mut String) -> String {
    let mut joined = String::new();
    for line in lines {
        source.extend([line, "\n"]);

        let is_blank = line.trim().is_empty() || line.trim_start().starts_with('#');
        match line.trim_end().strip_suffix(escape) {
            _ if is_blank && joined.is_empty() => break,
            _ if is_blank => {}
            Some(start) => joined += start,
            None => return joined + line,
        }
    }

    joined
}

fn take_word<'a>(text: &mut &'a str) -> &'a str {
    let (word, rest) = text.split_at(word_length(text));
    *text = rest.trim_start();
    word
}

fn word_length(text: &str) -> usize {
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '\\' if quote != Some('\'') => _ = characters.next(),
            '"' | '\'' if quote.is_none() => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ if quote.is_none() && character.is_whitespace() => return index,
            _ => {}
        }
    }

    text.len()
}

fn heredoc_delimiter(word: &str) -> Option<&str> {
    let rest = word.trim_start_matches(|character: char| character.is_ascii_digit()).strip_prefix("<<")?;
    let delimiter = rest.trim_start_matches('-').trim_matches(['"', '\'', '\\']);
    if delimiter.is_empty() || delimiter.contains(['<', ')']) { None } else { Some(delimiter) }
}
