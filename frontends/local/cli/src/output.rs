//! Formatting that is shared by all commands. Output fits the terminal, and is never truncated in a pipe.

use std::io::{IsTerminal, Write, stderr, stdin, stdout};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use comfy_table::{Table, presets};
use nova_local_api::Workload;
use serde::Serialize;
use textwrap::{Options, WordSeparator, WordSplitter, WrapAlgorithm};

pub(crate) use nova_agent::history::now_ms;
pub(crate) use nova_daemon::terminal::escape;

/// The narrowest supported terminal, and the width at which prose is wrapped in a pipe.
pub(crate) const MIN_WIDTH: usize = 80;
/// Number of spaces between the columns of a table.
const COLUMN_GAP: u16 = 2;
/// Columns are not truncated below this width.
const MIN_COLUMN_WIDTH: usize = 6;
/// Undoes the terminal states that can hide text, without clearing the screen (see xterm's "Control Sequences").
const TERMINAL_RESET: &str = concat!(
    // CAN and ST end an unfinished sequence or string.
    "\x18\x1b\\",
    // Leave printer, VT52 and synchronized output modes.
    "\x1b[4i\x1b<\x1b[?2026l",
    // Reset the margins, character set, attributes and wrapping. Not all terminals have the soft reset, DECSTR.
    "\x1b7\x1b[r\x1b8\x1b[!p\x0f\x1b(B\x1b[m\x1b[?7h",
    // Restore the default colours, and erase below the cursor.
    "\x1b]110\x1b\\\x1b]111\x1b\\\x1b[J",
);

/// Set once a workload's output may have changed the state of the terminal.
static NEEDS_TERMINAL_RESET: AtomicBool = AtomicBool::new(false);
/// Set while a workload's program draws its own interface, which other output would corrupt.
static IS_SCREEN_MANAGED: AtomicBool = AtomicBool::new(false);

/// Returns the number of columns beyond which lines on stdout are truncated. A pipe or a file has no limit.
pub(crate) fn line_limit() -> usize {
    terminal_width(stdout()).unwrap_or(usize::MAX)
}

/// Like [`line_limit`], for stderr.
pub(crate) fn note_limit() -> usize {
    terminal_width(stderr()).unwrap_or(usize::MAX)
}

fn terminal_width(stream: impl AsFd) -> Option<usize> {
    // The test harness does not redirect descriptors.
    if cfg!(test) {
        return Some(MIN_WIDTH);
    }

    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some(MIN_WIDTH.max(size.ws_col.into()))
}

/// Writes to stdout. A closed pipe is not an error.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    Ok(nova_daemon::terminal::print(text)?)
}

pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string_pretty(value)? + "\n"))
}

/// Writes a wrapped message to stdout.
pub(crate) fn say(text: &str) -> anyhow::Result<()> {
    print(&(wrap(text) + "\n"))
}

/// Explains that `workload` has reached its time limit.
pub(crate) fn timed_out(workload: &Workload) -> String {
    let limit = std::time::Duration::from_secs(workload.guest.options.timeout_s.unwrap_or(0));
    format!("{} timed out: it was stopped after its --timeout of {}", workload.name, humantime::format_duration(limit))
}

/// Fails unless the user answers yes.
pub(crate) fn confirm(prompt: &str) -> anyhow::Result<()> {
    ensure!(stdin().is_terminal(), "nothing was changed, since there is no terminal to ask on: pass --yes to confirm");
    write!(stderr(), "{prompt} [y/N] ")?;
    let answer = stdin().lines().next().transpose()?.unwrap_or_default();
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
    Ok(())
}

/// Writes a wrapped message to stderr, which may be closed.
pub(crate) fn note(text: &str) {
    let needs_reset = NEEDS_TERMINAL_RESET.load(Ordering::Relaxed) && stderr().is_terminal();
    let reset = if needs_reset { TERMINAL_RESET } else { "" };
    let wrapped = wrap_at(text, terminal_width(stderr()).unwrap_or(MIN_WIDTH));

    // One write keeps the notes of concurrent commands apart.
    let _ = stderr().write_all(format!("{reset}{wrapped}\n").as_bytes());
}

/// Writes one line to stderr while a workload's output is being copied. The terminal may be in raw mode.
pub(crate) fn interject(line: &str) {
    let text = if stderr().is_terminal() { format!("\r\n{line}\r\n") } else { format!("{line}\n") };
    let _ = stderr().write_all(text.as_bytes());
}

/// Returns whether a workload's program is drawing its own interface on the terminal.
pub(crate) fn is_screen_managed() -> bool {
    IS_SCREEN_MANAGED.load(Ordering::Relaxed) && stderr().is_terminal()
}

/// Makes each later [`note`] reset the terminal if `data` has ESC, SO or a C1 control that starts a sequence.
pub(crate) fn watch_workload_output(data: &[u8]) {
    if data.iter().any(|byte| matches!(byte, 0x0e | 0x1b | 0x90 | 0x98 | 0x9b..=0x9f)) {
        NEEDS_TERMINAL_RESET.store(true, Ordering::Relaxed);

        if let Some(is_managed) = last_screen_mode(data) {
            IS_SCREEN_MANAGED.store(is_managed, Ordering::Relaxed);
        }
    }
}

/// Finds the last switch of the modes that full-screen programs use and shells do not: the alternate screen, focus
/// reports and synchronized output.
fn last_screen_mode(data: &[u8]) -> Option<bool> {
    data.rsplit(|byte| *byte == 0x1b).find_map(|sequence| match sequence.first_chunk()? {
        b"[?1049h" | b"[?1004h" | b"[?2026h" => Some(true),
        b"[?1049l" | b"[?1004l" => Some(false),
        _ => None,
    })
}

/// Returns whether `c` is a control character or is otherwise invisible, such as a bidirectional override.
fn is_unprintable(c: char) -> bool {
    c.is_control() || (!c.is_ascii() && c.escape_debug().len() > 1)
}

/// Shortens `text` to `width` characters.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(3)).chain("...".chars()).collect()
}

/// Wraps each line at spaces, indenting its continuations. Words stay whole, and are escaped if unprintable.
pub(crate) fn wrap(text: &str) -> String {
    wrap_at(text, terminal_width(stdout()).unwrap_or(MIN_WIDTH))
}

fn wrap_at(text: &str, width: usize) -> String {
    text.lines().map(|line| wrap_line(line, width)).collect::<Vec<_>>().join("\n")
}

fn wrap_line(line: &str, width: usize) -> String {
    let text = line.trim_start_matches(' ');
    let indent = &line[..line.len() - text.len()];
    let continuation = format!("{indent}  ");

    let words: Vec<String> = text.split(' ').map(escape_if_unprintable).collect();
    let options = wrap_options().width(width).initial_indent(indent).subsequent_indent(&continuation);
    textwrap::fill(&words.join(" "), options)
}

fn escape_if_unprintable(word: &str) -> String {
    if word.contains(is_unprintable) { escape(word) } else { word.to_owned() }
}

/// Returns options that break only at spaces. The defaults of `textwrap` depend on its Cargo features.
pub(crate) fn wrap_options() -> Options<'static> {
    Options::new(MIN_WIDTH)
        .wrap_algorithm(WrapAlgorithm::FirstFit)
        .word_separator(WordSeparator::AsciiSpace)
        .word_splitter(WordSplitter::NoHyphenation)
        .break_words(false)
}

/// Renders a table of escaped cells. The widest columns are truncated until it fits, except for the first, which
/// identifies the row.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = [header.map(str::to_owned)]
        .into_iter()
        .chain(rows.into_iter().map(|row| row.map(|cell| escape(&cell))))
        .collect();
    let widths = column_widths(&rows);

    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    for row in &rows {
        table.add_row(row.iter().zip(widths).map(|(cell, width)| truncate(cell, width)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }

    table.trim_fmt() + "\n"
}

fn column_widths<const N: usize>(rows: &[[String; N]]) -> [usize; N] {
    let mut widths = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let gaps = usize::from(COLUMN_GAP) * (N - 1);
    let limit = line_limit();

    while widths.iter().sum::<usize>() + gaps > limit {
        match widths.iter_mut().skip(1).max() {
            Some(widest) if *widest > MIN_COLUMN_WIDTH => *widest -= 1,
            _ => break,
        }
    }

    widths
}

/// Formats the time since `unix_ms` in its largest unit, such as `5m`.
pub(crate) fn age(unix_ms: u64) -> String {
    match now_ms().saturating_sub(unix_ms) / 1000 {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wraps_only_at_spaces() {
        let word = "x".repeat(74);
        assert_eq!(wrap(&format!("  {word} a-b")), format!("  {word} a-b"));
        assert_eq!(wrap(&format!("  {word} a-bc  d\n\ne")), format!("  {word}\n    a-bc  d\n\ne"));
        assert_eq!(wrap(&format!("  {word}/{word} a")), format!("  {word}/{word}\n    a"));
    }

    #[test]
    fn escapes_only_unprintable_words() {
        assert_eq!(wrap("café \x1b[2J"), "café \\u{1b}[2J");
    }

    #[test]
    fn recognizes_full_screen_programs() {
        assert_eq!(last_screen_mode(b"\x1b[?2004h\x1b[32m$ "), None);
        assert_eq!(last_screen_mode(b"\x1b[?1049h\x1b[H"), Some(true));
        assert_eq!(last_screen_mode(b"\x1b[?1049h\x1b[?1049l$ "), Some(false));
    }

    #[test]
    fn aligns_columns() {
        let rows = [["a", "", "80"], ["longer", "1", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["NAME", "ID", "PORTS"], rows), "NAME    ID  PORTS\na           80\nlonger  1\n");
        assert_eq!(table(["NAME", "ID"], []), "NAME  ID\n");
    }

    #[test]
    fn truncates_all_but_first_column() {
        let name = "n".repeat(70);
        let text = table(["NAME", "IMAGE"], [[name.clone(), "i".repeat(20)]]);
        assert_eq!(text, format!("{:70}  IMAGE\n{name}  iiiii...\n", "NAME"));
    }
}
