//! Prints the events of a command, as text or as one JSON value.

use std::cell::RefCell;

use kodiak_node::output::redirect::{Event, Sink};
use kodiak_node::output::{complain, say};
use kodiak_node::progress::Progress;
use serde_json::{Value, json};

pub struct Printer {
    json: bool,
    progress: RefCell<Option<Progress>>,
    /// With `--json`, the text that a command without a value has printed.
    messages: RefCell<Vec<String>>,
    /// With `--json`, the field whose list is being printed.
    open_list: RefCell<Option<String>>,
}

impl Printer {
    pub fn new(json: bool) -> Printer {
        Printer {
            json,
            progress: RefCell::default(),
            messages: RefCell::default(),
            open_list: RefCell::default(),
        }
    }

    /// Leaves a progress bar as it is, so that other text can follow.
    pub fn end_progress(&self) {
        self.progress.take();
    }

    /// Prints the result, if it is wanted as JSON.
    pub fn finish(&self, mut value: Value) {
        if !self.json {
            return;
        }
        if let Some((list, fields)) = self.open_list.take().zip(value.as_object_mut()) {
            fields.remove(&list);
            let rest: String =
                fields.iter().map(|(name, value)| format!(",{}:{value}", json!(name))).collect();
            return say!("]{rest}}}");
        }
        if value.is_null() {
            value = json!({ "messages": self.messages.take() });
        }
        say!("{value:#}");
    }

    fn print_item(&self, list: String, value: &Value) {
        let opening = format!("{{{}: [", json!(list));
        let is_first = self.open_list.replace(Some(list)).is_none();
        say!("{}{value}", if is_first { &opening } else { "," });
    }
}

impl Sink for Printer {
    fn send(&self, event: Event) {
        match event {
            Event::Output { text } if self.json => self.messages.borrow_mut().push(text),
            Event::Item { list, value, .. } if self.json => self.print_item(list, &value),
            Event::Output { text }
            | Event::Item { text: Some(text), .. }
            | Event::Item { value: Value::String(text), .. } => {
                self.end_progress();
                say!("{text}");
            }
            Event::Note { text } => match &*self.progress.borrow() {
                Some(progress) => progress.note(&text),
                None => complain(format_args!("{text}")),
            },
            Event::Progress { what, done, total, finished } => {
                let mut shown = self.progress.borrow_mut();
                let progress = shown.get_or_insert_with(|| Progress::new(&what, total));
                progress.set(done, total);
                if finished {
                    progress.finish();
                    *shown = None;
                }
            }
            _ => {}
        }
    }
}
