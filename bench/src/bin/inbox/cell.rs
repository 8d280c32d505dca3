//! The rows and columns of the table, and their selection with `--only`.

use std::fmt;

use clap::ValueEnum;

/// How messages are grouped into transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Row {
    Single,
    Deferred,
    Shared,
    Batch,
}

impl Row {
    /// Returns the maximum number of messages that a lane takes at a time.
    pub(crate) const fn size(self) -> usize {
        match self {
            Self::Single | Self::Deferred => 64,
            Self::Shared => 32,
            Self::Batch => 100,
        }
    }

    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::Single => "a transaction per message",
            Self::Deferred => "a transaction per message, deferred fsync",
            Self::Shared => "shared transactions of 32",
            Self::Batch => "batch handler, 100",
        }
    }

    /// Returns the fraction of the prototype's rate that the single-write inbox should reach.
    pub(crate) const fn target(self) -> f64 {
        match self {
            Self::Single => 0.9,
            Self::Deferred => 0.8,
            Self::Shared | Self::Batch => 0.75,
        }
    }
}

/// The implementation of the inbox. The prototype runs next to the single-write inbox, to keep their ratio steady.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Column {
    ClaimFirst,
    SingleWrite,
    Prototype,
    Hand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) row: Row,
    pub(crate) column: Column,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let column = match (self.column, self.row) {
            (Column::ClaimFirst, _) => "`ClaimFirst`",
            (Column::SingleWrite, Row::Deferred) => "`DeferredFsync`",
            (Column::SingleWrite, _) => "`SingleWrite`",
            (Column::Prototype, _) => "prototype",
            (Column::Hand, _) => "by hand",
        };
        write!(f, "{}: {column}", self.row.title())
    }
}

/// A value of `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filter {
    Row(Row),
    Column(Column),
}

impl Filter {
    pub(crate) fn parse(name: &str) -> Result<Self, &'static str> {
        Row::from_str(name, false)
            .map(Self::Row)
            .or_else(|_| Column::from_str(name, false).map(Self::Column))
            .map_err(|_| "it is neither a row nor a column")
    }
}

/// Returns the cells in the selected rows and columns.
pub(crate) fn select(only: &[Filter]) -> Vec<Cell> {
    let columns = named_or_all(only, Filter::Column);
    named_or_all(only, Filter::Row)
        .into_iter()
        .flat_map(|row| columns.iter().map(move |&column| Cell { row, column }))
        // `ClaimFirst` cannot defer its fsync.
        .filter(|cell| (cell.row, cell.column) != (Row::Deferred, Column::ClaimFirst))
        .collect()
}

fn named_or_all<T: ValueEnum + Copy>(only: &[Filter], filter: fn(T) -> Filter) -> Vec<T> {
    let all = T::value_variants();
    let named: Vec<T> = all.iter().copied().filter(|value| only.contains(&filter(*value))).collect();
    if named.is_empty() { all.to_vec() } else { named }
}
