//! Reads the defaults from the tables of the settings page, and tracks which of them have been checked.

use std::fmt::Display;

struct Cell {
    table: String,
    setting: String,
    default: String,
    is_checked: bool,
}

pub(super) struct Page {
    cells: Vec<Cell>,
    problems: Vec<String>,
}

pub(super) struct Table<'a> {
    page: &'a mut Page,
    name: &'a str,
}

fn split_row(line: &str) -> Vec<String> {
    line.trim_matches('|').split('|').map(|cell| cell.trim().replace('`', "")).collect()
}

impl Page {
    /// Reads all tables except those of variables. Every column between the first and the last holds defaults.
    pub(super) fn parse(text: &str) -> Self {
        let (mut heading, mut header, mut cells) = ("", Vec::new(), Vec::new());
        for line in crate::prose(text).filter(|line| !line.starts_with("|-")) {
            if !line.starts_with('|') {
                header.clear();
                if line.starts_with('#') {
                    heading = line.trim_start_matches(['#', ' ']);
                }
            } else if header.is_empty() {
                header = split_row(line);
            } else if header[0] != "Variable" {
                let row = split_row(line);
                assert!(row.len() > 2, "a row needs a setting, a default and a meaning: {line}");
                for (column, default) in header.iter().zip(&row).take(row.len() - 1).skip(1) {
                    let table = match (header[0].as_str(), column.as_str()) {
                        ("Setting", "Default") => heading,
                        (first, "Default") => first.split('(').next().unwrap().trim_matches(['[', ']', ' ']),
                        (_, column) => column,
                    };
                    let (table, setting, default) = (table.to_owned(), row[0].clone(), default.clone());
                    cells.push(Cell { table, setting, default, is_checked: false });
                }
            }
        }
        Self { cells, problems: Vec::new() }
    }

    /// Selects a table by its first header, or by its heading if that header is "Setting". A column of defaults with
    /// a header other than "Default" is selected by that header.
    pub(super) const fn table<'a>(&'a mut self, name: &'a str) -> Table<'a> {
        Table { page: self, name }
    }

    pub(super) fn settings(&self, table: &str) -> Vec<String> {
        self.cells.iter().filter(|cell| cell.table == table).map(|cell| cell.setting.clone()).collect()
    }

    /// Returns the wrong and missing rows, and those that are neither checked nor listed in `unchecked`.
    pub(super) fn problems(mut self, unchecked: &[(&str, &str)]) -> Vec<String> {
        for (table, setting) in unchecked {
            self.table(table).row_start(setting, "");
        }
        for Cell { table, setting, .. } in self.cells.iter().filter(|cell| !cell.is_checked) {
            self.problems.push(format!("{table}: `{setting}` is not checked"));
        }
        self.problems
    }
}

impl Table<'_> {
    /// Checks that the default of `setting`, without backticks, is `actual`.
    pub(super) fn row(&mut self, setting: &str, actual: impl Display) -> &mut Self {
        self.check(setting, &actual.to_string(), |default, actual| default == actual)
    }

    /// Checks a default that is followed by a remark or an exception, which is not checked.
    pub(super) fn row_start(&mut self, setting: &str, actual: impl Display) -> &mut Self {
        self.check(setting, &actual.to_string(), |default, actual| default.starts_with(actual))
    }

    fn check(&mut self, setting: &str, actual: &str, matches: fn(&str, &str) -> bool) -> &mut Self {
        let (table, Page { cells, problems }) = (self.name, &mut *self.page);
        match cells.iter_mut().find(|cell| cell.table == table && cell.setting == setting) {
            Some(Cell { default, is_checked, .. }) => {
                *is_checked = true;
                if !matches(default, actual) {
                    problems.push(format!("{table}: `{setting}` says {default}, but is {actual}"));
                }
            }
            None => problems.push(format!("{table}: `{setting}` is missing")),
        }
        self
    }
}

#[test]
fn wrong_missing_and_unchecked_rows_are_reported() {
    let rows = ["right", "wrong", "listed", "new"].map(|name| format!("| `{name}` | 10 | |\n")).concat();
    let mut page = Page::parse(&format!("## Jobs\n\n| Setting | Default | Meaning |\n|---|---|---|\n{rows}"));
    page.table("Jobs").row("right", 10).row("wrong", 1).row("gone", 10);
    assert_eq!(
        page.problems(&[("Jobs", "listed")]),
        ["Jobs: `wrong` says 10, but is 1", "Jobs: `gone` is missing", "Jobs: `new` is not checked"]
    );
}
