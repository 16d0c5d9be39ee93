//! An action as a row of the table: its sentence, which opens to the fields of its entries.

use askama::Template;
use kodiak_listener::audit::Entry;

use super::fold::Action;
use super::sentence::{self, Words, detail};
use crate::i18n::t;
use crate::ui::{Badge, Cell, Html, Row, Tone};

#[derive(Template)]
#[template(path = "audit_action.html")]
struct Disclosure {
    sentence: Words,
    /// The project if it is not the current one, and the number of entries.
    notes: Vec<String>,
    /// The lead, then its steps from the oldest.
    entries: Vec<Fields>,
}

struct Fields {
    sentence: String,
    /// Named as in the export.
    values: Vec<(String, String)>,
}

impl Fields {
    fn of(entry: &Entry) -> Fields {
        let status = entry.status.to_string();
        let fields = [
            ("time", &entry.time),
            ("service", &entry.service),
            ("action", &entry.action),
            ("resource", &entry.resource),
            ("status", &status),
            ("user", &entry.user),
            ("account", &entry.account),
            ("owner", &entry.owner),
            ("address", &entry.address),
            ("request_id", &entry.request_id),
            ("node", &entry.node),
        ];
        let details = entry.details.iter().map(|(name, value)| (name.as_str(), value));

        let present = fields.into_iter().chain(details).filter(|(_, value)| !value.is_empty());
        let values = present.map(|(name, value)| (name.to_owned(), value.clone())).collect();
        Fields { sentence: sentence::audit_sentence(entry), values }
    }
}

fn badge(result: &str) -> Badge {
    match result {
        "success" => Badge::new(t("Succeeded"), Tone::Good),
        "denied" => Badge::new(t("Access denied"), Tone::Bad),
        "failure" => Badge::new(t("Failed"), Tone::Bad),
        _ => Badge::new(t("Unknown"), Tone::Warning),
    }
}

fn notes(lead: &Entry, entries: usize, current_project: &str) -> Vec<String> {
    let project = match detail(lead, "owner_project") {
        "" if lead.owner.is_empty() => lead.project.as_str(),
        project => project,
    };
    let project = (!project.is_empty() && project != current_project).then(|| t("Project {}").with(project));
    let entries = (entries > 1).then(|| t("{} entries").with(entries));
    project.into_iter().chain(entries).collect()
}

pub fn row(action: &Action, entries: &[Entry], current_project: &str) -> Row {
    let lead = &entries[action.lead];
    let steps = action.members.iter().rev().filter(|member| **member != action.lead);
    let members = std::iter::once(lead).chain(steps.map(|member| &entries[*member]));
    let disclosure = Disclosure {
        sentence: sentence::words(lead),
        notes: notes(lead, action.members.len(), current_project),
        entries: members.map(Fields::of).collect(),
    };

    let cells = [
        Cell::time(lead.time.clone()),
        Cell::Markup(Html::of(&disclosure)),
        Cell::Badge(badge(&lead.result)),
        lead.address.clone().into(),
    ];
    Row::new("", cells)
}
