//! Plain text tables. To fit a terminal, a text column at the end wraps and the least important columns are dropped. Names are never truncated,
//! because people copy them.
use unicode_width::UnicodeWidthStr;

use crate::terminal::{Colour, Paint, line};
use crate::text::wrap;

/// Columns that are dropped, in this order, if the terminal is too narrow. `describe` shows their content.
const SPARE: [&str; 3] = ["AGE", "CONNECTED", "VERSION"];
/// Minimum width of a wrapped last column.
const MIN_TEXT_WIDTH: usize = 24;
const GAP: &str = "  ";

/// One field of a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cell {
    text: String,
    colour: Option<Colour>,
}

impl<T: AsRef<str>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self {
            text: line(text.as_ref()),
            colour: None,
        }
    }
}

impl Cell {
    #[must_use]
    pub(crate) fn colour(mut self, colour: Colour) -> Self {
        self.colour = Some(colour);
        self
    }
}

/// A table: headings and rows.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    head: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
    /// Whether the last column is free text, which is wrapped to fit the terminal.
    text: bool,
}

impl Table {
    pub(crate) fn new(head: impl IntoIterator<Item = &'static str>) -> Self {
        Self {
            head: head.into_iter().collect(),
            rows: Vec::new(),
            text: false,
        }
    }

    /// Marks the last column as free text, which is wrapped to fit the terminal.
    #[must_use]
    pub(crate) fn with_text(mut self) -> Self {
        self.text = true;
        self
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Drops the columns that are empty in every row. The first column always stays.
    #[must_use]
    pub(crate) fn without_empty(mut self) -> Self {
        let is_used = |column: usize| {
            column == 0
                || self
                    .rows
                    .iter()
                    .any(|row| row.get(column).is_some_and(|cell| !cell.text.is_empty()))
        };
        let used: Vec<bool> = (0..self.head.len()).map(is_used).collect();
        let kept = |column: usize| used.get(column).copied().unwrap_or(true);
        fn only<T>(all: Vec<T>, kept: impl Fn(usize) -> bool) -> Vec<T> {
            all.into_iter()
                .enumerate()
                .filter(|(column, _)| kept(*column))
                .map(|(_, item)| item)
                .collect()
        }
        self.text = self.text && kept(self.head.len().saturating_sub(1));
        self.head = only(self.head, kept);
        self.rows = self.rows.into_iter().map(|row| only(row, kept)).collect();
        self
    }

    /// Renders the table. `width` is the terminal's width, if the table must fit into it.
    pub(crate) fn render(&self, width: Option<usize>, paint: Paint) -> String {
        self.render_below(&mut Vec::new(), width, paint)
    }

    /// Like [`Table::render`], for rows that continue an earlier table. `known` holds the column widths so far, and is updated. Only the first call
    /// prints headings.
    pub(crate) fn render_below(&self, known: &mut Vec<usize>, width: Option<usize>, paint: Paint) -> String {
        let is_first = known.is_empty();
        known.resize(self.head.len(), 0);
        let wider = self.head.iter().zip(known.iter()).map(|(head, known)| head.width().max(*known));
        let mut widths: Vec<usize> = wider.collect();
        for row in &self.rows {
            for (widest, cell) in widths.iter_mut().zip(row) {
                *widest = (*widest).max(cell.text.width());
            }
        }
        if let Some(width) = width {
            self.fit(&mut widths, width);
        }
        known.clone_from(&widths);
        let head: Vec<Cell> = self.head.iter().map(|head| Cell::from(head).colour(Colour::Bold)).collect();
        let rows = is_first.then_some(&head).into_iter().chain(&self.rows);
        rows.map(|row| self.lines(row, &widths, paint)).collect()
    }

    /// Adjusts the column `widths` to fit a terminal of `width`. A column that is dropped gets the width 0.
    fn fit(&self, widths: &mut [usize], width: usize) {
        let needed = |widths: &[usize]| -> usize {
            let last = widths.len().saturating_sub(1);
            let least = |(column, width): (usize, &usize)| {
                if self.text && column == last {
                    (*width).min(MIN_TEXT_WIDTH)
                } else {
                    *width
                }
            };
            let shown = widths.iter().enumerate().filter(|(_, width)| **width > 0);
            shown
                .map(|column| least(column) + GAP.len())
                .sum::<usize>()
                .saturating_sub(GAP.len())
        };
        for spare in SPARE {
            if needed(widths) <= width {
                break;
            }
            let column = self.head.iter().position(|head| *head == spare);
            if let Some(left_out) = column.and_then(|column| widths.get_mut(column)) {
                *left_out = 0;
            }
        }
        if self.text
            && let Some((last, before)) = widths.split_last_mut()
        {
            let taken: usize = before.iter().filter(|width| **width > 0).map(|width| width + GAP.len()).sum();
            *last = (*last).min(width.saturating_sub(taken).max(MIN_TEXT_WIDTH));
        }
    }

    fn lines(&self, row: &[Cell], widths: &[usize], paint: Paint) -> String {
        let mut text = String::new();
        let last = widths.len().saturating_sub(1);
        let mut more = Vec::new();
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            let shown = match self.text && column == last {
                true => {
                    more = wrap(&cell.text, *width);
                    if more.is_empty() { String::new() } else { more.remove(0) }
                }
                false if *width == 0 => continue,
                false => cell.text.clone(),
            };
            let fill = width.saturating_sub(shown.width());
            text += &match cell.colour {
                Some(colour) if !shown.is_empty() => paint.paint(colour, &shown),
                _ => shown,
            };
            if column < last {
                text += &" ".repeat(fill);
                text += GAP;
            }
        }
        let before = widths.iter().take(last).filter(|width| **width > 0);
        let indent = before.map(|width| width + GAP.len()).sum();
        let mut text = text.trim_end().to_owned() + "\n";
        for line in more {
            text += &format!("{}{line}\n", " ".repeat(indent));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new(["NAME", "ZONE", "MESSAGE"]);
        table.row(["web-1".into(), "".into(), "it is not connected since a while".into()]);
        table.row(["日本".into(), "".into(), "fine\x1b[2J".into()]);
        table
    }

    #[test]
    fn column_widths_fit_their_content() {
        let text = table().without_empty().render(None, Paint(false));
        assert_eq!(
            text,
            "NAME   MESSAGE\nweb-1  it is not connected since a while\n日本   fine\\u{1b}[2J\n"
        );
    }

    #[test]
    fn streamed_rows_align_with_the_first_table() {
        let mut widths = Vec::new();
        let first = table().render_below(&mut widths, None, Paint(false));
        assert_eq!(first, table().render(None, Paint(false)));
        let mut more = Table::new(["NAME", "ZONE", "MESSAGE"]);
        more.row(["a".into(), "b".into(), "c".into()]);
        assert_eq!(more.render_below(&mut widths, None, Paint(false)), "a      b     c\n");
    }

    #[test]
    fn table_fits_the_terminal_and_names_stay_whole() {
        let text = table().with_text().without_empty().render(Some(32), Paint(false));
        assert_eq!(
            text,
            "NAME   MESSAGE\nweb-1  it is not connected since\n       a while\n日本   fine\\u{1b}[2J\n"
        );
        let name = "backend-7529d54x6f95wb55";
        let mut wide = Table::new(["NAME", "ZONE", "AGE", "WHY"]).with_text();
        wide.row([
            name.into(),
            "west".into(),
            "3d".into(),
            "its certificate has ended a while ago".into(),
        ]);
        assert_eq!(
            wide.render(Some(60), Paint(false)),
            format!(
                "NAME                      ZONE  WHY\n{name}  west  its certificate has ended a\n{}while ago\n",
                " ".repeat(32)
            )
        );
        // The terminal may be narrower than the narrowest possible table.
        assert!(wide.render(Some(1), Paint(true)).contains(name));
    }
}
