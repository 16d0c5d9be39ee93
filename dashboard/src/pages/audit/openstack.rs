//! Finds the sentence of a request to an OpenStack API, and the names in it.
//!
//! The method and the path decide, because many routes share one policy rule.

use kodiak_listener::audit::Entry;
use percent_encoding::percent_decode_str;

use super::nouns;
use super::routes::{ACTIONS, ROUTES, Slot};
use super::sentence::{Phrase, Words, detail, has_succeeded, is_via_dashboard, name, named, word};
use super::verbs::{self, Verb};

struct Request<'a> {
    entry: &'a Entry,
    method: &'a str,
    /// Without the version, and without a prefix such as `OS-FEDERATION`.
    segments: Vec<&'a str>,
}

pub fn phrase(entry: &Entry) -> Option<Phrase> {
    let request = Request::of(entry);
    let (verb, slots) = request.sentence()?;
    let things = slots.iter().map(|slot| request.words(*slot)).collect::<Option<_>>()?;
    Some(Phrase { verb, things })
}

impl<'a> Request<'a> {
    fn of(entry: &'a Entry) -> Request<'a> {
        // The action of a route without a policy rule starts with the method.
        let method = match detail(entry, "method") {
            "" => entry.action.split(' ').next().unwrap_or_default(),
            method => method,
        };
        let is_prefix = |segment: &&str| segment.starts_with("OS-") || *segment == "metadefs";
        let segments = entry.resource.split('/').skip(2).skip_while(is_prefix).collect();
        Request { entry, method, segments }
    }

    /// See [`ROUTES`] for the syntax.
    fn matches(&self, pattern: &str) -> bool {
        let (methods, path) = pattern.split_once(' ').unwrap_or_default();
        let allows = |choices: &str, sent: &str| choices == "*" || choices.split('|').any(|it| it == sent);

        let mut sent = self.segments.iter();
        for choices in path.split('/') {
            if choices == "**" {
                return allows(methods, self.method);
            }
            if !sent.next().is_some_and(|segment| allows(choices, segment)) {
                return false;
            }
        }
        sent.next().is_none() && allows(methods, self.method)
    }

    fn sentence(&self) -> Option<(Verb, &'static [Slot])> {
        if self.matches("DELETE auth/tokens") && is_via_dashboard(self.entry) {
            return Some((verbs::LOG_OUT, &[]));
        }
        if self.matches("PUT|PATCH */*") && self.entry.details.contains_key("previous_name") {
            return Some((verbs::RENAME, &[Slot::Subject, Slot::Value("name")]));
        }
        if self.matches("POST */*/action") {
            return self.action();
        }
        ROUTES.iter().find(|(pattern, ..)| self.matches(pattern)).map(|(_, verb, slots)| (*verb, *slots))
    }

    fn action(&self) -> Option<(Verb, &'static [Slot])> {
        match ACTIONS.iter().find(|(names, ..)| names.contains(&self.entry.action.as_str())) {
            Some((_, verb, slots)) => Some((*verb, *slots)),
            // The request was refused before its body was read, or the action does not exist.
            None if !has_succeeded(self.entry) => Some((verbs::CHANGE, &[Slot::Subject])),
            None => None,
        }
    }

    /// `None` if the kind of resource is unknown.
    fn words(&self, slot: Slot) -> Option<Words> {
        let subject = self.segments.first()?;
        Some(match slot {
            Slot::Subject => self.existing(subject)?,
            Slot::NewSubject => self.created(subject)?,
            Slot::Old(collection) => self.existing(collection)?,
            Slot::New(collection) => self.created(collection)?,
            Slot::Detail(kind, key) => named(kind, detail(self.entry, key)),
            Slot::Any(kind) => named(kind, ""),
            Slot::Value(key) => name(detail(self.entry, key)),
            Slot::Word(text) => word(text),
        })
    }

    /// A resource that the request refers to. It is called by its ID if the entry has no name for it.
    fn existing(&self, collection: &str) -> Option<Words> {
        let (words, kind) = nouns::find(&self.entry.service, collection)?;
        let recorded = |prefix: &str| {
            words.iter().find_map(|word| self.entry.details.get(&format!("{prefix}.{word}"))).cloned()
        };
        let owner = self.entry.details.get("owner_project").filter(|_| words.contains(&"quotas")).cloned();

        let text =
            recorded("name").or(owner).or_else(|| self.name_from_path(words)).or_else(|| recorded("id"));
        Some(named(kind, &text.unwrap_or_default()))
    }

    fn name_from_path(&self, collections: &[&str]) -> Option<String> {
        let id = self.segments.windows(2).find(|pair| collections.contains(&pair[0]))?[1];
        // The entry has the route's placeholder instead of a secret or an unverified value.
        if id.starts_with('{') {
            return None;
        }

        let recorded = self.entry.details.get("name").filter(|_| detail(self.entry, "id") == id);
        Some(recorded.cloned().unwrap_or_else(|| percent_decode_str(id).decode_utf8_lossy().into_owned()))
    }

    /// The resource in the response, or the one that a failed request would have created.
    fn created(&self, collection: &str) -> Option<Words> {
        let (_, kind) = nouns::find(&self.entry.service, collection)?;
        let id = detail(self.entry, "id");
        let text = match detail(self.entry, "name") {
            // Without a response, the details describe the parent in the path.
            _ if self.segments.get(1) == Some(&id) => "",
            "" => id,
            name => name,
        };
        Some(named(kind, text))
    }
}
