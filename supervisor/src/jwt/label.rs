//! Escaping of token claims for audit records.

/// Maximum displayed length in bytes. The policy input has the full value.
const MAX_LABEL_LEN: usize = 256;

/// Escapes and truncates an issuer-controlled string.
///
/// Backslashes and all characters other than printable ASCII become `\u{...}`. This prevents lookalike strings and
/// terminal control sequences.
pub(super) fn escape_label(text: &str) -> String {
    let mut escaped = String::new();
    for ch in text.chars() {
        let prev_len = escaped.len();
        match ch {
            ' '..='~' if ch != '\\' => escaped.push(ch),
            other => escaped.extend(other.escape_unicode()),
        }
        if escaped.len() > MAX_LABEL_LEN {
            escaped.truncate(prev_len);
            escaped.push_str("...");
            break;
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_truncates() {
        assert_eq!(escape_label("alice@example.com"), "alice@example.com");
        assert_eq!(escape_label("a\\u{62}\n\u{202e}\u{e9}"), "a\\u{5c}u{62}\\u{a}\\u{202e}\\u{e9}");
        assert_eq!(escape_label(&"x".repeat(256)), "x".repeat(256));
        assert_eq!(escape_label(&"x".repeat(257)), format!("{}...", "x".repeat(256)));
        assert_eq!(escape_label(&"\u{e9}".repeat(1000)), format!("{}...", "\\u{e9}".repeat(42)));
    }
}
