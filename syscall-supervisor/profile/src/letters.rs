//! Which letters of a path people see as what they are.

/// Whether a letter shows itself and does nothing else. Others drive a terminal, turn the order of letters around or are not seen at all, so
/// that who must approve a profile does not see what is in it.
#[must_use]
pub fn is_printable_char(c: char) -> bool {
    // What Unicode calls default ignorable, and what ends lines or stands around annotations.
    let is_invisible = matches!(
        c,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    );
    !is_invisible && !c.is_control()
}
