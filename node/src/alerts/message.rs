//! The text and the JSON of one alert.

use std::fmt::Write;

use serde_json::{Value, json};

use super::ledger::Entry;
use super::subject::shortened;
use crate::text::count;

/// Chat services refuse or cut long messages.
const MAX_LISTED: usize = 15;
const MAX_HEADLINE_CHARS: usize = 100;

/// One mail, or one request to the webhook.
pub(crate) struct Alert {
    pub(super) cloud: String,
    /// The sender.
    pub(super) node: String,
    /// What has begun comes first. A test has none.
    pub(super) changes: Vec<Entry>,
    /// All findings that have begun and not ended, including those in `changes`.
    pub(super) open: usize,
    pub(super) is_from_minority: bool,
}

impl Alert {
    pub fn test(cloud: &str, node: &str) -> Alert {
        Alert {
            cloud: cloud.into(),
            node: node.into(),
            changes: Vec::new(),
            open: 0,
            is_from_minority: false,
        }
    }

    pub(super) fn subject(&self) -> String {
        let Some(first) = self.changes.first() else { return format!("[{}] Test alert", self.cloud) };
        let message = first.problem.messages.first().map_or("", String::as_str);
        let sentence = message.split(". ").next().unwrap_or(message).trim_end_matches('.');
        let headline = shortened(sentence, MAX_HEADLINE_CHARS);
        let more = match self.changes.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        format!("[{}] {}: {headline}{more}", self.cloud, state(first))
    }

    pub(super) fn body(&self) -> String {
        let node = &self.node;
        if self.changes.is_empty() {
            return format!("Node {node} has sent this test. Findings will arrive in the same way.\n");
        }

        // Writing to a string cannot fail.
        let mut text = String::new();
        for entry in self.changes.iter().take(MAX_LISTED) {
            let _ = write!(text, "{}: {}, ", state(entry), entry.problem.code);
            let _ = match entry.ended {
                Some(ended) => writeln!(text, "from {} to {}", entry.began.date(), ended.date()),
                None => writeln!(text, "since {}", entry.began.date()),
            };
            entry.problem.messages.iter().for_each(|message| _ = writeln!(text, "  {message}"));
            if entry.ended.is_none() {
                let _ = writeln!(text, "  See {}", entry.problem.procedure);
            }
            text.push('\n');
        }

        if self.changes.len() > MAX_LISTED {
            let _ = writeln!(text, "Not listed: {}.", count(self.changes.len() - MAX_LISTED, "more change"));
        }
        if self.is_from_minority {
            let _ = writeln!(
                text,
                "Most nodes do not respond to {node}. They are down, or {node} is cut off from them."
            );
        }
        let _ = writeln!(
            text,
            "Sent by node {node}. Open findings: {}. Run `kodiak status` for details.",
            self.open
        );
        text
    }

    pub(super) fn json(&self) -> Value {
        let finding = |Entry { problem, began, ended, .. }: &Entry| {
            json!({
                "state": if ended.is_some() { "ended" } else { "began" },
                "severity": problem.severity,
                "code": problem.code,
                "message": problem.messages.join(" "),
                "procedure": problem.procedure,
                "began": began.date(),
                "ended": ended.map(|ended| ended.date()),
            })
        };
        json!({
            "text": for_chat(&format!("{}\n\n{}", self.subject(), self.body())),
            "cloud": self.cloud,
            "node": self.node,
            "test": self.changes.is_empty(),
            "findings": Value::from_iter(self.changes.iter().map(finding)),
        })
    }
}

fn state(entry: &Entry) -> String {
    if entry.ended.is_some() { "ended".to_owned() } else { entry.problem.severity.to_string() }
}

/// Users choose names that findings quote. Such a name must not become a mention or a disguised link.
fn for_chat(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    escaped.replace('@', "@\u{200b}").replace("](", "]\u{200b}(")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::ledger::{Ledger, Time};
    use crate::alerts::subject::problems;
    use crate::finding::Code;

    fn alert(messages: impl Iterator<Item = String>) -> Alert {
        let present =
            problems(&Vec::from_iter(messages.map(|it| Code::TRANSFER_FAILING.finding(&it).about(it))));
        let mut ledger = Ledger::default();
        present.iter().for_each(|(key, it)| ledger.begin(key, it.clone(), Time(0), 0, Time(0)));
        let changes = ledger.news("mail", &present).into_iter().map(|(_, entry)| entry).collect();
        Alert { changes, ..Alert::test("Kodiak", "n1") }
    }

    #[test]
    fn a_name_stays_text() {
        let alert =
            alert(["The import of <!channel> @all\r\nBcc: x [a](b) has failed.".to_owned()].into_iter());
        assert!(!alert.subject().contains(char::is_control));

        let text = alert.json()["text"].to_string();
        assert!(["<!", "@all", "]("].iter().all(|markup| !text.contains(markup)), "{text}");
    }

    #[test]
    fn a_long_list_is_cut_only_in_the_text() {
        let alert = alert((0..100).map(|number| format!("The import of \"b{number}\" has failed. Retry.")));
        assert_eq!(alert.subject(), "[Kodiak] degraded: The import of \"b0\" has failed (and 99 more)");
        assert!(alert.body().contains("Not listed: 85 more changes."));
        assert_eq!(alert.json()["findings"].as_array().unwrap().len(), 100);
    }
}
