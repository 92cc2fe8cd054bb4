//! Terminal output: results go to standard output, everything else to standard error. User-provided text is escaped, so a name or message cannot move
//! the cursor, change colours or hide other text.
use std::ffi::OsStr;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use console::Term;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use crate::text::cut;

/// Colours and weights, by their ANSI codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Colour {
    Bold = 1,
    Faint = 2,
    Red = 31,
    Green = 32,
    Yellow = 33,
}

/// Adds colours to text, if they are enabled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Paint(pub bool);

impl Paint {
    /// Enables colours only on a terminal, and only if the user has not disabled them. Source: <https://no-color.org>.
    fn on(is_terminal: bool) -> Self {
        let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == OsStr::new("dumb"));
        Self(is_terminal && !refused && !dumb)
    }

    pub(crate) fn stdout() -> Self {
        Self::on(io::stdout().is_terminal() && !STDOUT_IS_RESERVED.load(Ordering::Relaxed))
    }

    pub(crate) fn stderr() -> Self {
        Self::on(io::stderr().is_terminal())
    }

    pub(crate) fn paint(self, colour: Colour, text: &str) -> String {
        match self.0 {
            true => format!("\x1b[{}m{text}\x1b[0m", colour as u8),
            false => text.to_owned(),
        }
    }
}

/// Returns the terminal's width, or `None` if the output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    let terminal = Term::stdout();
    let size = terminal.is_term().then(|| terminal.size_checked()).flatten();
    size.map(|(_, columns)| usize::from(columns)).filter(|columns| *columns > 0)
}

/// Whether a character is a control character or changes the text direction.
fn is_command(character: char) -> bool {
    character.is_control() || matches!(character, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Escapes control and direction characters, except newlines and tabs.
pub(crate) fn safe(text: &str) -> String {
    escaped(text, |character| matches!(character, '\n' | '\t'))
}

/// Like [`safe`], but replaces newlines and tabs with spaces, so that the result is one line.
pub(crate) fn line(text: &str) -> String {
    escaped(&text.replace(['\n', '\t'], " "), |_| false)
}

fn escaped(text: &str, stays: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_command(character) && !stays(character) {
            true => shown.extend(character.escape_unicode()),
            false => shown.push(character),
        }
    }
    shown
}

static STDOUT_IS_RESERVED: AtomicBool = AtomicBool::new(false);

/// Makes [`print`] write to standard error from now on, so that standard output has only what [`print_data`] gets.
pub(crate) fn reserve_stdout() {
    STDOUT_IS_RESERVED.store(true, Ordering::Relaxed);
}

/// Prints a result. The caller must have escaped user-provided text.
pub(crate) fn print(text: &str) -> Result<()> {
    match STDOUT_IS_RESERVED.load(Ordering::Relaxed) {
        true => write(io::stderr().lock(), text),
        false => write(io::stdout().lock(), text),
    }
}

fn write(mut out: impl Write, text: &str) -> Result<()> {
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Error::new(FailureExitCode::Closed, "the output was closed"),
        _ => Error::failed(format!("cannot write the output: {error}")),
    })
}

/// Prints the progress of a command that changes something. A closed output is ignored, so that the work continues.
pub(crate) fn print_step(text: &str) -> Result<()> {
    ignore_closed_output(print(text))
}

/// Turns the error of a closed output into a success.
pub(crate) fn ignore_closed_output(printed: Result<()>) -> Result<()> {
    match printed {
        Err(error) if error.exit() == FailureExitCode::Closed => Ok(()),
        printed => printed,
    }
}

/// Prints data, such as YAML. It is escaped only on a terminal.
pub(crate) fn print_data(text: &str) -> Result<()> {
    match io::stdout().is_terminal() {
        true => write(io::stdout().lock(), &safe(text)),
        false => write(io::stdout().lock(), text),
    }
}

/// Prints a note to standard error.
pub(crate) fn note(text: &str) {
    // A failed write to standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr().lock(), "{}", safe(text));
}

/// Like [`note`], for text that is already escaped and coloured.
pub(crate) fn raw_note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Prints a warning to standard error.
pub(crate) fn warn(text: &str) {
    let _ = writeln!(
        io::stderr().lock(),
        "{}: {}",
        Paint::stderr().paint(Colour::Yellow, "warning"),
        safe(text)
    );
}

/// Asks a yes/no question. Without a terminal it fails, and tells the user to pass `flag`.
pub(crate) fn confirm(question: &str, flag: &str) -> Result<bool> {
    ask(question)?.ok_or_else(|| Error::usage(format!("{question} There is no terminal to ask on: confirm it with {flag}")))
}

/// Asks a yes/no question. Returns `None` if there is no terminal.
pub(crate) fn ask(question: &str) -> Result<Option<bool>> {
    let terminal = Term::stderr();
    if !terminal.is_term() || !io::stdin().is_terminal() {
        return Ok(None);
    }
    let _ = write!(io::stderr().lock(), "{} [y/N] ", safe(question));
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(|error| Error::failed(format!("cannot read the answer: {error}")))?;
    Ok(Some(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")))
}

/// Prompts for a text without echoing it. Returns `None` if there is no terminal.
pub(crate) fn secret(question: &str) -> Result<Option<String>> {
    let terminal = Term::stderr();
    if !terminal.is_term() || !io::stdin().is_terminal() {
        return Ok(None);
    }
    let _ = write!(io::stderr().lock(), "{} ", safe(question));
    let answer = terminal.read_secure_line();
    answer
        .map(Some)
        .map_err(|error| Error::failed(format!("cannot read the answer: {error}")))
}

/// A progress line on standard error that is redrawn in place. It is shown only on a terminal.
#[derive(Default)]
pub(crate) struct Progress {
    shown: bool,
}

impl Progress {
    pub(crate) fn show(&mut self, text: &str) {
        let terminal = Term::stderr();
        if !terminal.is_term() {
            return;
        }
        let columns = terminal.size_checked().map_or(80, |(_, columns)| usize::from(columns));
        let text = cut(&line(text), columns.saturating_sub(1));
        let _ = write!(io::stderr().lock(), "\r\x1b[K{text}");
        self.shown = true;
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.shown {
            let _ = write!(io::stderr().lock(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert_eq!(safe("a\x1b[31mb\u{9b}2J\r\n\tö"), "a\\u{1b}[31mb\\u{9b}2J\\u{d}\n\tö");
        assert_eq!(line("a\nb\tc\u{202e}d"), "a b c\\u{202e}d");
        assert_eq!(safe("plain – 日本"), "plain – 日本");
    }

    #[test]
    fn colours_can_be_left_out() {
        assert_eq!(Paint(false).paint(Colour::Red, "a"), "a");
        assert_eq!(Paint(true).paint(Colour::Red, "a"), "\x1b[31ma\x1b[0m");
    }
}
