//! Renders text tables that fit the terminal. Every cell is escaped here, so that no caller can forget it.

use std::io::{self, IsTerminal};

use console::{Color, Term, measure_text_width, pad_str, style};

use crate::text::sanitize;

/// Returns whether `stream` is a terminal that supports ANSI escape codes.
pub(crate) fn supports_ansi(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn has_colour() -> bool {
    supports_ansi(&io::stdout()) && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Returns the colour for a value in the `STATE` column.
fn state_colour(state: &str) -> Option<Color> {
    match state {
        "done" | "running" => Some(Color::Green),
        "pausing" | "resuming" => Some(Color::Cyan),
        "scheduled" | "paused" | "degraded" | "waiting" | "stopping" | "stopped" => Some(Color::Yellow),
        "halted" | "circuit breaker open" | "not ready" => Some(Color::Red),
        _ => None,
    }
}

pub(crate) struct Table<const N: usize> {
    headings: [&'static str; N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(headings: [&'static str; N], rows: impl IntoIterator<Item = [String; N]>) -> Self {
        Self { headings, rows: rows.into_iter().map(|row| row.map(sanitize)).collect() }
    }

    /// Renders the table for standard output. In a pipe, each row is one line.
    pub(crate) fn lines(&self) -> Vec<String> {
        let width = Term::stdout().size_checked().map(|(_, columns)| columns.into());
        self.render(width.unwrap_or(usize::MAX), has_colour())
    }

    pub(crate) fn print(&self) -> io::Result<()> {
        self.lines().iter().try_for_each(|line| crate::output::stdout_line(format_args!("{line}")))
    }

    fn render(&self, width: usize, has_colour: bool) -> Vec<String> {
        // A column that is empty in every row keeps the width 0, and is omitted.
        let mut widths = [0; N];
        for row in &self.rows {
            for ((max_width, cell), heading) in
                widths.iter_mut().zip(row).zip(self.headings).filter(|((_, cell), _)| !cell.is_empty())
            {
                *max_width = measure_text_width(cell).max(heading.len()).max(*max_width);
            }
        }
        // The width of all columns but the last, with a gap of two spaces after each.
        let leading_width: usize =
            widths.iter().rev().skip(1).filter(|width| **width > 0).map(|width| width + 2).sum();
        if leading_width.saturating_sub(2) > width {
            return self.render_stacked();
        }
        // The last column moves below its row instead of being truncated, because an error ends with its root cause.
        let is_last_below = leading_width + widths.last().copied().unwrap_or_default() > width;
        let line = |cells: &[String; N], is_heading: bool| {
            let mut line = String::new();
            for (index, ((cell, width), heading)) in cells.iter().zip(widths).zip(self.headings).enumerate() {
                let cell = match index + 1 == N {
                    _ if width == 0 => continue,
                    true if is_last_below => continue,
                    true => cell.into(),
                    false => pad_str(cell, width + 2, console::Alignment::Left, None),
                };
                let styled = style(&cell).force_styling(has_colour);
                let styled = match state_colour(cell.trim_end()).filter(|_| heading == "STATE") {
                    _ if is_heading => styled.bold(),
                    Some(colour) => styled.fg(colour),
                    None => styled,
                };
                line.push_str(&styled.to_string());
            }
            line.trim_end().to_owned()
        };
        let heading = self.rows.first().map(|_| line(&self.headings.map(str::to_owned), true));
        let rows = self.rows.iter().flat_map(|row| {
            let below = row.last().filter(|cell| is_last_below && !cell.is_empty());
            std::iter::once(line(row, false)).chain(below.map(|cell| format!("    {cell}")))
        });
        heading.into_iter().chain(rows).collect()
    }

    /// Renders each row as a block of `heading: value` lines. This is used when the columns don't fit, because a
    /// truncated ID would be useless. An indented row becomes an indented block.
    fn render_stacked(&self) -> Vec<String> {
        let block = |row: &[String; N]| {
            let cells = self.headings.iter().zip(row).filter(|(_, cell)| !cell.is_empty());
            let indent =
                if row.iter().find(|cell| !cell.is_empty()).is_some_and(|cell| cell.starts_with("  ")) {
                    "  "
                } else {
                    ""
                };
            cells
                .map(|(heading, cell)| {
                    format!(
                        "{indent}{}: {}",
                        heading.to_lowercase(),
                        cell.strip_prefix(indent).unwrap_or(cell)
                    )
                })
                .collect::<Vec<_>>()
        };
        self.rows.iter().map(block).collect::<Vec<_>>().join(&String::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_wrapped_or_stacked_to_fit_the_terminal() {
        let table =
            Table::new(["ID", "NONE", "ERROR"], [["日本\r".to_owned(), String::new(), "e".repeat(40)]]);
        assert_eq!(
            table.render(33, false),
            ["ID".to_owned(), "日本\\r".to_owned(), format!("    {}", "e".repeat(40))]
        );
        assert_eq!(table.render(5, false), ["id: 日本\\r".to_owned(), format!("error: {}", "e".repeat(40))]);
    }
}
