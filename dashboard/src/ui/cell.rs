//! Values in tables and property lists, and the status badge.

use askama::Template;
use askama::filters::HtmlSafe;

use super::{Link, Meter, icon};
use crate::api::Id;
use crate::i18n::{Text, t};
use crate::resource::Kind;

/// A word of more characters may be broken, so that its table fits the page.
const LONG_WORD: usize = 20;
/// A text of at most this many characters, such as a size, stays on one line.
const SHORT_TEXT: usize = 12;

#[derive(Template)]
#[template(path = "cell.html")]
pub enum Cell {
    Empty,
    Text(String),
    /// Ids, addresses and keys, in a fixed-width font. Each entry is a line.
    Code(Vec<String>),
    /// Short phrases, one on each line.
    List(Vec<String>),
    Link(Link),
    /// Another resource. [`crate::resource::resolve`] turns it into a link.
    Reference(&'static Kind, Id),
    Badge(Badge),
    /// An RFC 3339 time, which the script shows in the user's time zone.
    Time(String),
    Meter(Meter),
    /// A component that only one page has.
    Markup(super::Html),
}

impl HtmlSafe for Cell {}

impl Cell {
    pub fn code(text: impl Into<String>) -> Cell {
        Cell::lines([text.into()])
    }

    pub fn lines(lines: impl IntoIterator<Item = String>) -> Cell {
        let lines: Vec<String> = lines.into_iter().filter(|line| !line.is_empty()).collect();
        if lines.is_empty() { Cell::Empty } else { Cell::Code(lines) }
    }

    /// The class that tells a table where it may break the cell's lines.
    pub(super) fn wrapping(&self) -> &'static str {
        let texts = match self {
            Cell::Text(text) if text.chars().count() <= SHORT_TEXT => return "short",
            Cell::Text(text) | Cell::Link(Link { label: text, .. }) | Cell::Reference(_, Id(text)) => {
                std::slice::from_ref(text)
            }
            Cell::Code(lines) | Cell::List(lines) => lines.as_slice(),
            _ => &[],
        };
        let mut words = texts.iter().flat_map(|text| text.split(' '));
        if words.any(|word| word.chars().count() > LONG_WORD) { "long" } else { "" }
    }

    pub fn reference(kind: &'static Kind, id: Option<Id>) -> Cell {
        id.filter(|id| !id.0.is_empty()).map_or(Cell::Empty, |id| Cell::Reference(kind, id))
    }

    /// Cinder, Swift and Nova's action log omit the time zone. They mean UTC.
    pub fn time(time: impl Into<Option<String>>) -> Cell {
        match time.into() {
            None => Cell::Empty,
            Some(time) if time.ends_with('Z') || time.contains('+') => Cell::Time(time),
            Some(time) => Cell::Time(time + "Z"),
        }
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Cell {
        if text.is_empty() { Cell::Empty } else { Cell::Text(text) }
    }
}

impl From<Option<String>> for Cell {
    fn from(text: Option<String>) -> Cell {
        text.unwrap_or_default().into()
    }
}

impl From<Text> for Cell {
    fn from(text: Text) -> Cell {
        Cell::Text(text.into())
    }
}

impl From<bool> for Cell {
    fn from(value: bool) -> Cell {
        if value { t("Yes") } else { t("No") }.into()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Good,
    Neutral,
    /// A transitional state. Pages that show one refresh more often.
    Busy,
    Warning,
    Bad,
}

impl Tone {
    pub fn class(self) -> &'static str {
        match self {
            Tone::Good => "good",
            Tone::Neutral => "neutral",
            Tone::Busy => "busy",
            Tone::Warning => "warning",
            Tone::Bad => "bad",
        }
    }
}

/// The states that the APIs report, in lower case, with their label and colour.
const STATES: &[(&[&str], Text, Tone)] = &[
    (&["active"], t("Active"), Tone::Good),
    (&["available"], t("Available"), Tone::Good),
    (&["in-use"], t("In use"), Tone::Good),
    (&["enabled"], t("Enabled"), Tone::Good),
    (&["up"], t("Up"), Tone::Good),
    (&["disabled", "deactivated"], t("Disabled"), Tone::Neutral),
    (&["down"], t("Down"), Tone::Neutral),
    (&["shutoff"], t("Stopped"), Tone::Neutral),
    (&["paused"], t("Paused"), Tone::Neutral),
    (&["suspended"], t("Suspended"), Tone::Neutral),
    (&["shelved", "shelved_offloaded"], t("Shelved"), Tone::Neutral),
    (&["queued"], t("Waiting for data"), Tone::Neutral),
    (&["verify_resize"], t("Confirm resize"), Tone::Warning),
    (&["rescue"], t("Rescue mode"), Tone::Warning),
    (&["build", "creating", "downloading", "spawning", "scheduling"], t("Creating"), Tone::Busy),
    (&["saving", "uploading", "importing"], t("Saving"), Tone::Busy),
    (&["deleting"], t("Deleting"), Tone::Busy),
    (&["attaching", "reserved"], t("Attaching"), Tone::Busy),
    (&["detaching"], t("Detaching"), Tone::Busy),
    (&["extending", "resize", "resize_migrating", "resize_confirming"], t("Resizing"), Tone::Busy),
    (&["backing-up", "image_backup"], t("Backing up"), Tone::Busy),
    (&["image_snapshot"], t("Taking snapshot"), Tone::Busy),
    (&["revert_resize", "resize_reverting"], t("Reverting resize"), Tone::Busy),
    (&["rebuild", "rebuilding"], t("Rebuilding"), Tone::Busy),
    (&["migrating", "retyping"], t("Migrating"), Tone::Busy),
    (&["pausing"], t("Pausing"), Tone::Busy),
    (&["suspending"], t("Suspending"), Tone::Busy),
    (&["unpausing", "resuming"], t("Resuming"), Tone::Busy),
    (&["shelving"], t("Shelving"), Tone::Busy),
    (&["restoring", "restoring-backup", "reverting"], t("Restoring"), Tone::Busy),
    (
        &["reboot", "hard_reboot", "rebooting", "rebooting_hard", "rescuing", "unrescuing"],
        t("Rebooting"),
        Tone::Busy,
    ),
    (&["powering-on", "unshelving"], t("Starting"), Tone::Busy),
    (&["powering-off"], t("Stopping"), Tone::Busy),
    (&["host-down"], t("Host down"), Tone::Bad),
    (&["error", "killed", "failed"], t("Error"), Tone::Bad),
];

#[derive(Clone, Template)]
#[template(ext = "html", source = r#"<span class="badge {{ tone.class() }}">{{ label }}</span>"#)]
pub struct Badge {
    pub label: String,
    pub tone: Tone,
}

impl HtmlSafe for Badge {}

impl Badge {
    pub fn new(label: impl Into<String>, tone: Tone) -> Badge {
        Badge { label: label.into(), tone }
    }

    /// A state that is not in the table is shown as the API names it.
    pub fn of(state: &str) -> Badge {
        let state = state.to_lowercase();
        match STATES.iter().find(|(states, ..)| states.contains(&state.as_str())) {
            Some((_, label, tone)) => Badge::new(*label, *tone),
            None => Badge::new(
                state.replace('_', " "),
                if state.starts_with("error") { Tone::Bad } else { Tone::Busy },
            ),
        }
    }
}

/// A size with a binary unit, such as `1.5 MiB`.
pub fn bytes(size: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = size.checked_ilog2().unwrap_or(0) / 10;
    let value = format!("{:.1}", size as f64 / (1u64 << (10 * unit)) as f64);
    format!("{} {}", value.trim_end_matches(".0"), UNITS[unit as usize])
}

pub fn mebibytes(size: u64) -> String {
    bytes(size.saturating_mul(1 << 20))
}

pub fn gibibytes(size: u64) -> String {
    format!("{} GiB", count(size))
}

/// A number with thousands separators.
pub fn count(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_for_reading() {
        assert_eq!(
            [0, 1023, 1536, 10 << 30, u64::MAX].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "10 GiB", "16 EiB"]
        );
        assert_eq!([7, 1000, 12_003_456].map(count), ["7", "1,000", "12,003,456"]);
    }

    #[test]
    fn markup_in_a_cell_stays_text() {
        let markup = || r#""><b>"#.to_owned();
        let link = Cell::Link(Link::new(markup(), markup()));
        for cell in [
            markup().into(),
            Cell::code(markup()),
            Cell::time(markup()),
            Cell::Badge(Badge::of(&markup())),
            link,
        ] {
            assert!(!cell.to_string().contains("<b>"), "{cell}");
        }
    }
}
