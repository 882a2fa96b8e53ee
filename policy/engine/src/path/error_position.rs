//! Locates the cause of a [`PathError`] in a request target. Only runs when the error is displayed.

use super::{CanonicalPath, EscapeMode, PathError, is_path_byte, normalize_escape};

/// Returns the byte offset that caused `error`, or `None` if it concerns the whole target.
pub(super) fn find(error: PathError, target: &[u8]) -> Option<usize> {
    let path = target.split(|&byte| byte == b'?').next().unwrap_or_default();
    match error {
        PathError::NotOriginForm | PathError::TooLong | PathError::QueryTooLong => None,
        PathError::Fragment => target.iter().position(|&byte| byte == b'#'),
        PathError::ForbiddenByte => path.iter().position(|&byte| !is_path_byte(byte)),
        PathError::ForbiddenQueryByte => target.iter().position(|byte| !byte.is_ascii_graphic()),
        PathError::InvalidEscape
        | PathError::EscapedControl
        | PathError::EscapedSeparator
        | PathError::OverlongEscape => (0..path.len()).filter(|&offset| path[offset] == b'%').find(|&offset| {
            normalize_escape(&mut String::new(), &path[offset + 1..], EscapeMode::Strict).err() == Some(error)
        }),
        PathError::DoubleEscape | PathError::DotSegment | PathError::EmptySegment => find_segment(error, path),
    }
}

/// Returns the offset of the first segment that causes `error` on its own.
fn find_segment(error: PathError, path: &[u8]) -> Option<usize> {
    let mut start = 1;
    for segment in path.get(1..)?.split(|&byte| byte == b'/') {
        if CanonicalPath::parse(&[b"/", segment].concat()).err() == Some(error) {
            return Some(start);
        }
        start += segment.len() + 1;
    }

    None
}
