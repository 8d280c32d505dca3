//! HTML components shared by several pages.

mod pager;
mod progress;

use einmal::DedupKey;
use maud::{Html, html};

pub(crate) use self::pager::Pager;
pub(crate) use self::progress::{Tasks, form_id_field, run_once, with_progress};
use crate::params::Params;
use crate::text::short_text;

/// Renders a table. A heading that starts with `#` marks a numeric column. On a phone, each row becomes a block and
/// each cell shows its heading.
pub(crate) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [Html; N]>,
    if_empty: &str,
) -> Html {
    let columns =
        headings.map(|name| (name.trim_start_matches('#'), name.starts_with('#').then_some("number")));
    let rows: Vec<_> = rows.into_iter().collect();
    html! {
        @if rows.is_empty() { p.empty { (if_empty) } } @else {
            table {
                thead { tr { @for (name, class) in columns { th scope="col" class=[class] { (name) } } } }
                tbody {
                    @for row in rows {
                        tr {
                            @for ((name, class), cell) in columns.into_iter().zip(row) {
                                td data-label=(name) class=[class] { @if !is_empty(&cell) { div { (cell) } } }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn is_empty(html: &Html) -> bool {
    html.clone().into_string().is_empty()
}

/// Renders a list of names and values, omitting names without a value.
pub(crate) fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, Option<Html>)>) -> Html {
    html! { dl.facts { @for (name, value) in facts { @if let Some(value) = value { dt { (name) } dd { (value) } } } } }
}

pub(crate) fn cell(text: impl maud::ToHtml) -> Html {
    text.to_html()
}

/// Renders a status badge. `tone` is `good`, `warn`, `bad`, `busy` or empty.
pub(crate) fn badge(tone: &str, text: &str) -> Html {
    html! { span class={ "badge " (tone) } { (text) } }
}

pub(crate) fn message_link(key: &DedupKey) -> Html {
    html! { a.id href=(Params::for_key(key).link("message")) { (short_text(key.id().as_str())) } }
}

/// Renders a text input that is prefilled from the query.
pub(crate) fn field(query: &Params, name: &str, label: &str, example: &str) -> Html {
    html! { label { (label) input name=(name) value=[query.get(name)] placeholder=(example) autocapitalize="off"; } }
}

/// Renders `params` as hidden inputs, because a GET form replaces the query of its URL.
pub(crate) fn hidden_fields(params: &Params) -> Html {
    html! { @for (name, value) in params.pairs() { input type="hidden" name=(name) value=(value); } }
}
