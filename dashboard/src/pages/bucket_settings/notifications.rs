//! Event notifications.

use super::rules::Rules;
use crate::i18n::{Text, t};
use crate::s3::{Element, Setting};
use crate::ui::{Cell, Choice, Field, Input};

const EVENTS: [(&str, Text); 4] = [
    ("s3:ObjectCreated:*", t("Object created")),
    ("s3:ObjectRemoved:*", t("Object deleted")),
    ("s3:ObjectTagging:*", t("Tags changed")),
    ("s3:LifecycleExpiration:*", t("Object expired")),
];
const FILTERS: [(&str, Text); 2] = [("prefix", t("Prefix")), ("suffix", t("Suffix"))];

pub static RULES: Rules = Rules {
    setting: Setting {
        resource: "notification",
        root: "NotificationConfiguration",
        operation: "bucket-notification-configuration",
        option: "--notification-configuration",
        is_deletable: false,
    },
    title: t("Event notifications"),
    one: t("Event notification"),
    empty: t("Add a rule to call a webhook when objects change."),
    note: t("Events go to a webhook that the operator has configured."),
    element: "QueueConfiguration",
    columns: &[t("Name"), t("Destination"), t("Events"), t("Prefix"), t("Suffix")],
    cells,
    fields,
    check: |_| Ok(()),
    edit,
};

/// The element with the ARN: `Queue` in a `QueueConfiguration`, and so on.
fn destination(rule: &Element) -> &str {
    rule.name.trim_end_matches("Configuration")
}

fn filter<'a>(rule: &'a Element, name: &str) -> &'a str {
    let mut filters = rule.find("Filter/S3Key").into_iter().flat_map(|key| &key.children);
    filters.find(|it| it.get("Name").eq_ignore_ascii_case(name)).map_or("", |it| it.get("Value"))
}

fn cells(rule: &Element) -> Vec<Cell> {
    let mut cells = vec![
        rule.get("Id").to_owned().into(),
        Cell::code(rule.get(destination(rule))),
        Cell::lines(rule.texts("Event")),
    ];
    cells.extend(FILTERS.map(|(name, _)| Cell::code(filter(rule, name))));
    cells
}

fn fields(rule: &Element) -> Vec<Field> {
    let events = rule.texts("Event");
    let choices = Choice::including(&EVENTS, events.iter().map(String::as_str));
    let chosen = if events.is_empty() { EVENTS[0].0.to_owned() } else { events.join("\n") };
    let arn = Field::text("arn", t("Destination")).value(rule.get(destination(rule)));
    let mut fields = vec![
        Field::name().value(rule.get("Id")),
        arn.hint(t("The webhook's ARN, such as arn:aws:sqs:::NAME")),
        Field::checks("events", t("Events"), choices).value(chosen),
    ];
    fields.extend(FILTERS.map(|(name, label)| Field::text(name, label).optional().value(filter(rule, name))));
    fields
}

fn edit(rule: &mut Element, input: &Input) {
    let destination = destination(rule).to_owned();
    rule.set("Id", input.text("name"));
    rule.set(&destination, input.text("arn").trim());
    rule.set_all("Event", input.list("events"));
    rule.remove("Filter");
    for (name, _) in FILTERS.iter().filter(|(name, _)| !input.text(name).is_empty()) {
        let mut filter = Element::new("FilterRule");
        filter.set("Name", name);
        filter.set("Value", input.text(name));
        rule.child("Filter").child("S3Key").children.push(filter);
    }
}
