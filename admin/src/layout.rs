//! The HTML around every page: head, header bar and navigation.

use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Html, html};

use crate::access::{Access, Role};
use crate::admin::Site;
use crate::text::{plain_text, short_text};

const TABS: [(&str, &str); 5] = [
    ("overview", "Overview"),
    ("letters", "Dead letters"),
    ("queues", "Queues"),
    ("keys", "Messages"),
    ("audit", "Audit log"),
];

pub(crate) struct Layout<'a> {
    site: &'a Site,
    access: Option<&'a Access>,
}

impl<'a> Layout<'a> {
    /// Returns the layout for an unauthenticated user, which has no navigation.
    pub(crate) const fn anonymous(site: &'a Site) -> Self {
        Self { site, access: None }
    }

    pub(crate) const fn authenticated(site: &'a Site, access: &'a Access) -> Self {
        Self { site, access: Some(access) }
    }

    pub(crate) fn page(&self, title: &str, tab: &str, body: &Html) -> Response {
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    meta name="color-scheme" content="light dark";
                    title { (title) " · " (plain_text(&self.site.name)) " · Einmal" }
                    link rel="icon" href="icon.svg";
                    link rel="stylesheet" href="style.css";
                    script src="live.js" defer {}
                }
                body {
                    a.skip href="#main" { "Skip to the content" }
                    header { (self.top()) @if self.access.is_some() { (navigation(tab)) } }
                    main #main tabindex="-1" { (body) }
                }
            }
        };
        axum::response::Html(page.into_string()).into_response()
    }

    fn top(&self) -> Html {
        html! {
            .top {
                span.brand { img src="icon.svg" alt="" width="22" height="22"; "Einmal" }
                span #store { (short_text(&self.site.name)) }
                @if let Some(access) = self.access {
                    .who {
                        @if access.role == Role::ReadOnly { span.badge { "read-only" } }
                        span.name { (short_text(&access.who)) }
                        @if self.site.tokens.is_some() {
                            form method="post" action="logout" { button.link { "Log out" } }
                        }
                    }
                }
            }
        }
    }
}

fn navigation(tab: &str) -> Html {
    html! {
        .bar {
            nav aria-label="Pages" {
                @for (path, name) in TABS {
                    a href=(path) aria-current=[(path == tab).then_some("page")] { (name) }
                }
            }
            form role="search" action="search" {
                input type="search" name="id" placeholder="ID or ordering key"
                    aria-label="Message ID or ordering key" required;
                button { "Find" }
            }
        }
    }
}
