//! Formats findings: a verdict, a message and advice. Does no I/O.
use ursa_diagnosis::{CheckFinding, CheckStatus};

use crate::terminal::{Colour, Paint, line};
use crate::text::wrap;

/// Width of the verdict column, including the gap after it.
const INDENT: usize = 9;
/// Minimum width for wrapping, even on a narrower terminal.
const MIN_WIDTH: usize = 40;

/// Formats a finding. `width` is the terminal's width, if the text must fit.
pub(crate) fn render(finding: &CheckFinding, width: Option<usize>, paint: Paint) -> String {
    let (word, colour) = match finding.verdict {
        CheckStatus::Ok => ("ok", Colour::Green),
        CheckStatus::Warning => ("warning", Colour::Yellow),
        CheckStatus::Failed => ("failed", Colour::Red),
        CheckStatus::Unknown => ("unknown", Colour::Faint),
    };
    let room = width.map_or(usize::MAX, |width| width.saturating_sub(INDENT).max(MIN_WIDTH));
    let mut text = paint.paint(colour, word) + &" ".repeat(INDENT - word.len());
    text += &wrap(&line(&finding.message), room).join(&format!("\n{}", " ".repeat(INDENT)));
    text.push('\n');
    if !finding.advice.is_empty() {
        let advice = wrap(&line(&finding.advice), room.saturating_sub(3));
        text += &format!(
            "{}-> {}\n",
            " ".repeat(INDENT),
            advice.join(&format!("\n{}", " ".repeat(INDENT + 3)))
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_is_rendered_with_advice_below_it() {
        let finding = CheckFinding::new(CheckStatus::Failed, "web-1 is away\u{1b}[2J", "Start it");
        assert_eq!(
            render(&finding, None, Paint(false)),
            "failed   web-1 is away\\u{1b}[2J\n         -> Start it\n"
        );
        let long = render(&CheckFinding::ok("a ".repeat(40).trim_end()), Some(60), Paint(false));
        assert!(long.lines().count() == 2 && long.lines().all(|line| line.len() <= 60), "{long}");
    }
}
