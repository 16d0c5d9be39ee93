//! Sections of a page other than tables.

use askama::Template;
use askama::filters::HtmlSafe;

use super::{Button, Cell, Html, Link, Tone, icon};
use crate::error::Error;
use crate::i18n::{Text, t};

/// A list of properties.
#[derive(Template)]
#[template(path = "facts.html")]
pub struct Facts {
    title: Text,
    facts: Vec<(String, Cell)>,
    buttons: Vec<Button>,
    is_compact: bool,
    /// Preformatted text below the properties.
    document: String,
    error: Option<Html>,
}

impl Facts {
    pub fn new<L: Into<String>>(title: Text, facts: impl IntoIterator<Item = (L, Cell)>) -> Facts {
        let facts = facts.into_iter().map(|(label, cell)| (label.into(), cell)).collect();
        Facts { title, facts, buttons: Vec::new(), is_compact: false, document: String::new(), error: None }
    }

    /// A section that could not be loaded.
    pub fn failed(title: Text, error: &Error) -> Facts {
        Facts { error: Some(Html::of(error)), ..Facts::new::<String>(title, []) }
    }

    pub fn document(self, document: String) -> Facts {
        Facts { document, ..self }
    }

    /// Makes it one of several sections of a page, with short values and buttons of its own.
    pub fn section(self, buttons: impl IntoIterator<Item = Button>) -> Facts {
        Facts { buttons: buttons.into_iter().collect(), is_compact: true, ..self }
    }
}

/// Preformatted text with a copy button.
#[derive(Template)]
#[template(path = "code.html")]
pub struct Code {
    pub title: String,
    pub text: String,
    pub download: Option<String>,
}

impl HtmlSafe for Code {}

impl Code {
    pub fn new(title: impl Into<String>, text: impl Into<String>) -> Code {
        Code { title: title.into(), text: text.into(), download: None }
    }
}

#[derive(Template)]
#[template(
    ext = "html",
    source = r#"<div class="notice {{ tone.class() }}">{{ self::icon("info") }}<p>{{ text }}</p></div>"#
)]
pub struct Notice {
    pub tone: Tone,
    pub text: String,
}

/// Usage against a limit.
#[derive(Template)]
#[template(path = "meter.html")]
pub struct Meter {
    label: Text,
    used: String,
    limit: Option<String>,
    percent: u64,
    is_share: bool,
    tone: Tone,
}

impl HtmlSafe for Meter {}

impl Meter {
    /// A negative limit means none, as in OpenStack's quotas.
    pub fn new(label: Text, used: u64, limit: i64, format: fn(u64) -> String) -> Meter {
        let limit = u64::try_from(limit).ok();
        let percent =
            limit.map_or(0, |limit| used.saturating_mul(100).checked_div(limit).unwrap_or(100).min(100));
        let tone = match percent {
            0..80 => Tone::Good,
            80..95 => Tone::Warning,
            _ => Tone::Bad,
        };
        Meter { label, used: format(used), limit: limit.map(format), percent, is_share: false, tone }
    }

    /// A share in percent, such as that of busy CPUs.
    pub fn percent(label: Text, percent: f64) -> Meter {
        Meter {
            is_share: true,
            ..Meter::new(label, percent.round() as u64, 100, |value| format!("{value}%"))
        }
    }

    /// Shows work that is under way, for which a full bar is no warning.
    pub fn without_warning(self) -> Meter {
        Meter { tone: Tone::Good, ..self }
    }

    /// Shows a part of a whole, without naming the whole.
    pub fn into_share(self) -> Meter {
        Meter { is_share: true, ..self.without_warning() }
    }
}

/// A card with the meters of one service.
#[derive(Template)]
#[template(path = "meters.html")]
pub struct Meters {
    pub link: Link,
    pub meters: Vec<Meter>,
}

/// Cards side by side.
#[derive(Template)]
#[template(
    ext = "html",
    source = r#"<div class="tiles wide">{% for card in self.0 %}{{ card }}{% endfor %}</div>"#
)]
pub struct Tiles(pub Vec<Html>);
