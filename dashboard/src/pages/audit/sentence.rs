//! Turns an entry into a sentence. Entries store no sentences, so those of earlier releases get one too.

use kodiak_listener::audit::{Entry, LOGIN};

use super::verbs::{self, Verb};
use super::{openstack, operations};
use crate::i18n::{Text, t};

/// The user of the services in one process, and the author of entries that no request caused.
const KODIAK: &str = "kodiak";
/// The placeholders of a verb, in the order of [`Phrase::things`].
const PLACEHOLDERS: [&str; 3] = ["thing", "other", "third"];

/// A piece of a sentence.
#[derive(Clone)]
pub struct Part {
    pub text: String,
    /// Whether a user may have chosen the text.
    pub is_name: bool,
}

pub type Words = Vec<Part>;

/// A sentence without its subject.
pub struct Phrase {
    pub verb: Verb,
    pub things: Vec<Words>,
}

/// The value of a detail, or "" if the entry lacks it.
pub fn detail<'a>(entry: &'a Entry, name: &str) -> &'a str {
    entry.details.get(name).map_or("", String::as_str)
}

pub fn has_succeeded(entry: &Entry) -> bool {
    entry.result == "success"
}

/// A client chooses the action of `POST …/action`, and could call it a login.
pub fn is_login(entry: &Entry) -> bool {
    entry.action == LOGIN && !entry.resource.ends_with("/action")
}

pub fn is_via_dashboard(entry: &Entry) -> bool {
    detail(entry, "via") == "dashboard"
}

/// Whether one service has called another.
pub fn is_by_service(entry: &Entry) -> bool {
    // Release 0.3.0 has no `service_user`. It omits the user's name from a call on that user's behalf.
    let is_on_behalf = !entry.user.is_empty() && entry.user_name.is_empty();
    let is_unmarked = (is_on_behalf || entry.user == KODIAK) && entry.details.contains_key("method");
    is_unmarked || entry.details.contains_key("service_user")
}

pub fn word(text: Text) -> Words {
    vec![Part { text: text.into(), is_name: false }]
}

pub fn name(text: &str) -> Words {
    vec![Part { text: text.into(), is_name: true }]
}

/// Such as "server web", or "a server" if the name is empty.
pub fn named(kind: Text, text: &str) -> Words {
    let has_vowel = kind.translated().starts_with(['a', 'e', 'i', 'o', 'I', 'O']);
    let template = match text {
        "" if has_vowel => t("an {kind}"),
        "" => t("a {kind}"),
        _ => t("{kind} {name}"),
    };
    fill(template, &[("kind", word(kind)), ("name", name(text))])
}

/// Replaces the placeholders in one pass, so that one in a name stays text.
fn fill(template: Text, values: &[(&str, Words)]) -> Words {
    let mut words = Words::new();
    for piece in template.translated().split_inclusive('}') {
        let (text, placeholder) = piece.split_once('{').unwrap_or((piece, ""));
        words.push(Part { text: text.into(), is_name: false });

        let value = values.iter().find(|(name, _)| placeholder.strip_suffix('}') == Some(*name));
        words.extend(value.into_iter().flat_map(|(_, value)| value.clone()));
    }
    words
}

fn actor(entry: &Entry) -> Words {
    let is_automatic = is_by_service(entry) || entry.service == "audit";
    let kodiak = if is_automatic { KODIAK } else { "" };
    let names = [entry.user_name.as_str(), detail(entry, "service_user"), kodiak, &entry.user];
    names.into_iter().find(|text| !text.is_empty()).map_or_else(|| word(t("Someone")), name)
}

fn login(entry: &Entry) -> Phrase {
    let has_token = detail(entry, "methods").split(' ').any(|method| method == "token");
    if has_token && !entry.project.is_empty() {
        return Phrase { verb: verbs::SWITCH, things: vec![named(t("project"), &entry.project)] };
    }
    Phrase { verb: verbs::LOG_IN, things: Vec::new() }
}

/// For an action that this release does not know.
fn fallback(entry: &Entry) -> Phrase {
    let names = [detail(entry, "name"), &entry.resource];
    match names.into_iter().find(|text| !text.is_empty()) {
        Some(resource) => Phrase { verb: verbs::RUN_ON, things: vec![name(resource), name(&entry.action)] },
        None => Phrase { verb: verbs::RUN, things: vec![name(&entry.action)] },
    }
}

/// `None` if the action has no sentence of its own.
pub fn phrase(entry: &Entry) -> Option<Phrase> {
    match entry.service.as_str() {
        _ if is_login(entry) => Some(login(entry)),
        "identity" | "image" | "volume" | "compute" | "network" => openstack::phrase(entry),
        _ => operations::phrase(entry),
    }
}

/// The sentence in the language of the current request.
pub fn words(entry: &Entry) -> Words {
    let Phrase { verb, things } = phrase(entry).unwrap_or_else(|| fallback(entry));
    let template = if has_succeeded(entry) { verb.done } else { verb.tried };

    let mut values = vec![("user", actor(entry))];
    values.extend(PLACEHOLDERS.into_iter().zip(things));
    fill(template, &values)
}

/// Describes an entry of the audit trail, such as "admin deleted server web". It is English outside the dashboard.
pub fn audit_sentence(entry: &Entry) -> String {
    words(entry).into_iter().map(|part| part.text).collect()
}
