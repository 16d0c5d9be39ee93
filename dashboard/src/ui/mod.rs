//! The components that all pages share. Templates escape every value that is not itself a component.

mod blocks;
mod cell;
mod field;
mod form;
mod page;
mod table;
pub mod viewer;

use std::fmt;

use askama::Template;
use askama::filters::HtmlSafe;
use axum::response::{IntoResponse, Response};
pub use blocks::{Code, Facts, Meter, Meters, Notice, Tiles};
pub use cell::{Badge, Cell, Tone, bytes, count, gibibytes, mebibytes};
pub use field::{Choice, Field, Input};
pub use form::{Done, Form, Reveal, quote};
pub use page::Page;
use serde::Serialize;
pub use table::{PAGE_SIZE, Pager, Row, Table};
pub use viewer::scoped;

use crate::assets::asset;
use crate::i18n::Text;

/// Markup. It can only be made by rendering a template.
#[derive(Serialize)]
pub struct Html(String);

impl Html {
    pub fn of(component: &impl Template) -> Html {
        Html(component.to_string())
    }
}

impl fmt::Display for Html {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl HtmlSafe for Html {}

impl IntoResponse for Html {
    fn into_response(self) -> Response {
        axum::response::Html(self.0).into_response()
    }
}

#[derive(Template)]
#[template(
    ext = "html",
    source = r#"<svg class="icon" aria-hidden="true"><use href="{{ sprite }}#{{ name }}"/></svg>"#
)]
struct Icon<'a> {
    sprite: String,
    name: &'a str,
}

/// An icon of `assets/icons.svg`.
pub fn icon(name: &str) -> Html {
    Html::of(&Icon { sprite: asset("icons.svg"), name })
}

#[derive(Clone)]
pub struct Link {
    pub label: String,
    pub href: String,
    pub icon: &'static str,
    pub is_current: bool,
}

impl Link {
    pub fn new(label: impl Into<String>, href: impl Into<String>) -> Link {
        Link { label: label.into(), href: href.into(), icon: "", is_current: false }
    }

    pub fn icon(self, icon: &'static str) -> Link {
        Link { icon, ..self }
    }

    pub fn current(self, is_current: bool) -> Link {
        Link { is_current, ..self }
    }
}

/// Opens the form at `url` in a dialog.
#[derive(Clone)]
pub struct Button {
    pub label: Text,
    pub url: String,
    pub is_dangerous: bool,
    pub is_immediate: bool,
}

impl Button {
    /// Submits the form without showing it.
    pub fn immediate(self) -> Button {
        Button { is_immediate: true, ..self }
    }

    pub fn is_offered(&self) -> bool {
        viewer::may_open(&self.url)
    }
}
