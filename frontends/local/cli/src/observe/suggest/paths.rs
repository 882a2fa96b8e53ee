//! Replaces the IDs in request paths with wildcards.

/// Lengths of the groups of hex digits in a UUID (RFC 9562, section 4).
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// Returns the pattern for an exact path, and a note for the user if it has a wildcard.
pub(super) fn generalize(path: &str) -> (String, Option<String>) {
    let pattern = replace_ids(path, "*");
    let note = if pattern != path {
        Some(format!("generalized {pattern}: * was a number or UUID, but matches any segment"))
    } else if path.split('/').any(is_id) {
        Some("a path that starts with a number or UUID stays exact, as /* would match every other".to_owned())
    } else {
        None
    };
    (pattern, note)
}

/// Replaces each segment that is a number or a UUID, except the first. Any client can request `/1/1`.
pub(super) fn replace_ids(path: &str, replacement: &str) -> String {
    let mut segments: Vec<_> = path.split('/').collect();
    for segment in segments.iter_mut().filter(|segment| !segment.is_empty()).skip(1) {
        if is_id(segment) {
            *segment = replacement;
        }
    }
    segments.join("/")
}

fn is_id(segment: &str) -> bool {
    let is_number = !segment.is_empty() && segment.bytes().all(|byte| byte.is_ascii_digit());
    let is_uuid = segment.split('-').map(str::len).eq(UUID_GROUPS)
        && segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_number || is_uuid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_first_segment() {
        for (path, expected) in [("/1", "/1"), ("/1/1", "/1/*"), ("//1", "//1"), ("/a/1/b", "/a/*/b")] {
            let (pattern, note) = generalize(path);
            assert_eq!((pattern.as_str(), note.is_some()), (expected, true));
        }
    }
}
