//! Replaces the IDs in request paths with wildcards.

/// Lengths of the groups of hex digits in a UUID (RFC 9562, section 4).
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// Returns the pattern for an exact path, and a note for the user if it has a wildcard.
pub(super) fn generalize(path: &str) -> (String, Option<String>) {
    let pattern = replace_ids(path, "*");
    let note =
        (pattern != path).then(|| format!("generalized {pattern}: * was a number or UUID, but matches any segment"));
    (pattern, note)
}

/// Replaces each segment that is a number or a UUID.
pub(super) fn replace_ids(path: &str, replacement: &str) -> String {
    let segments = path.split('/').map(|segment| if is_id(segment) { replacement } else { segment });
    segments.collect::<Vec<_>>().join("/")
}

fn is_id(segment: &str) -> bool {
    let is_number = !segment.is_empty() && segment.bytes().all(|byte| byte.is_ascii_digit());
    let is_uuid = segment.split('-').map(str::len).eq(UUID_GROUPS)
        && segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_number || is_uuid
}
