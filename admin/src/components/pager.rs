//! Numbered pages for a list whose length is known.

use maud::{Html, html};

use crate::params::Params;
use crate::problem::Problem;
use crate::text::number;

/// The page of a list that a request asks for.
#[derive(Clone, Copy)]
pub(crate) struct Pager {
    /// The query parameter that holds the page number.
    parameter: &'static str,
    /// The page number, from 1.
    page: usize,
    size: usize,
}

impl Pager {
    pub(crate) fn read(query: &Params, parameter: &'static str, size: usize) -> Result<Self, Problem> {
        Ok(Self { parameter, page: query.number::<usize>(parameter)?.unwrap_or(1).max(1), size })
    }

    fn last_page(self, total: usize) -> usize {
        total.div_ceil(self.size).max(1)
    }

    /// Returns the index of the page's first item. A list shrinks during a redrive, so a page beyond its end means the
    /// last page.
    pub(crate) fn offset(self, total: usize) -> usize {
        (self.page.min(self.last_page(total)) - 1) * self.size
    }

    pub(crate) fn slice<T>(self, all: &[T]) -> &[T] {
        let offset = self.offset(all.len());
        all.get(offset..all.len().min(offset + self.size)).unwrap_or_default()
    }

    /// Renders the links to the other pages, if there are any. They scroll to the element with the ID `anchor`.
    pub(crate) fn links(self, total: usize, params: &Params, path: &str, anchor: &str) -> Html {
        let last = self.last_page(total);
        let offset = self.offset(total);
        let page = self.page.min(last);
        let links = [
            ("first", "First", 1),
            ("prev", "Previous", page - 1),
            ("next", "Next", page + 1),
            ("last", "Last", last),
        ];
        let [from, to, total] = [offset + 1, total.min(offset + self.size), total].map(|n| number(n as u64));
        html! {
            @if last > 1 {
                nav.pager aria-label="Pagination" {
                    span.quiet { (from) "–" (to) " of " (total) }
                    @for (rel, label, target) in links {
                        @if target != page && (1..=last).contains(&target) {
                            @let link = params.clone().with(self.parameter, target.to_string()).link(path);
                            a.button rel=(rel) href={ (link) "#" (anchor) } { (label) }
                        }
                    }
                }
            }
        }
    }
}
