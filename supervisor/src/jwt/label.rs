//! How records write the texts of a token.

/// Longest part of a name that is shown, in bytes. The decision's input has all of it.
const MAX_LABEL_LEN: usize = 256;

/// Texts of an issuer are of any length and of any characters. Printable ASCII stands for itself, anything else and the
/// backslash as `\u{...}`: no two texts look the same, and none does anything to a terminal.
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
