//! Replication rules. All rules of a bucket share one remote and one destination.

use std::cmp::Reverse;

use super::lifecycle::{conditions_cell, prefix_field, set_prefix};
use super::rules::{digest, position};
use super::{SETTINGS, target};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::s3::{Element, Setting};
use crate::ui::{Badge, Cell, Field, Form, Html, Input, Pager, Row, Table};

const ROLE_PREFIX: &str = "arn:aws:iam:::role/";
const BUCKET_PREFIX: &str = "arn:aws:s3:::";
const DESTINATION: &str = "Destination/Bucket";
const DELETE_MARKERS: &str = "DeleteMarkerReplication/Status";
const EXISTING: &str = "ExistingObjectReplication/Status";

static SETTING: Setting = Setting {
    resource: "replication",
    root: "ReplicationConfiguration",
    operation: "bucket-replication",
    option: "--replication-configuration",
    is_deletable: true,
};

fn remote(document: &Element) -> &str {
    document.get("Role").trim_start_matches(ROLE_PREFIX)
}

fn destination(document: &Element) -> &str {
    document.find("Rule").map_or("", |rule| rule.get(DESTINATION)).trim_start_matches(BUCKET_PREFIX)
}

fn priority(rule: &Element) -> u64 {
    rule.get("Priority").parse().unwrap_or(0)
}

/// A rule without a filter follows the first version of the schema, which sends them by default.
fn sends_delete_markers(rule: &Element) -> bool {
    rule.get(DELETE_MARKERS) != "Disabled"
}

pub async fn section(cx: Context) -> Result<Html> {
    let document = SETTING.get(&cx, &target(&cx)?).await?;
    let place = format!("{}/{}", remote(&document), destination(&document));
    let button = |action, rule: &str| SETTINGS.button(action, &[("id", cx.param("id")), ("rule", rule)]);

    let columns =
        [t("Name"), t("Status"), t("Priority"), t("Applies to"), t("Destination"), t("Delete markers")];
    let mut table = Table::new(t("Replication rules"), columns)
        .empty("", t("Add a rule to copy this bucket to another site. It needs versioning."));
    let mut rules: Vec<&Element> = document.all("Rule").collect();
    rules.sort_by_key(|rule| Reverse(priority(rule)));
    table.pager = Pager::cut_whole(&cx, &mut rules, |rule| digest(rule));

    let rows = rules.into_iter().map(|rule| {
        let cells = [
            rule.get("ID").to_owned().into(),
            Cell::Badge(Badge::of(rule.get("Status"))),
            rule.get("Priority").to_owned().into(),
            conditions_cell(rule),
            Cell::code(&place),
            sends_delete_markers(rule).into(),
        ];
        let menu = ["edit_replication", "delete_replication"].map(|action| button(action, &digest(rule)));
        Row::new(rule.get("ID"), cells).menu(menu.into())
    });
    Ok(Html::of(&table.rows(rows).section([button("add_replication", "")])))
}

/// A rule in the schema version of the document's other rules, with the highest priority.
fn new_rule(document: &Element) -> Element {
    let mut rule = Element::new("Rule");
    if document.all("Rule").any(|other| other.find("Filter").is_none()) {
        rule.child("Prefix");
    } else {
        let highest = document.all("Rule").map(priority).max().unwrap_or(0);
        rule.set("Priority", &(highest + 1).to_string());
        rule.child("Filter");
    }
    rule.set(EXISTING, "Enabled");
    rule
}

fn fields(document: &Element, rule: &Element) -> Vec<Field> {
    let mut fields = vec![
        Field::name().value(rule.get("ID")),
        Field::text("remote", t("Remote"))
            .trimmed()
            .value(remote(document))
            .hint(t("The NAME of a section [proxy.remote.NAME] in kodiak.toml")),
        Field::text("bucket", t("Destination bucket"))
            .trimmed()
            .value(destination(document))
            .hint(t("It needs versioning. All rules of this bucket share the remote and the destination.")),
    ];
    fields.extend(prefix_field(rule));
    // Rules without a filter cannot overlap.
    if rule.find("Filter").is_some() {
        let hint = t("If several rules match an object, only the one with the highest priority applies.");
        fields.push(Field::number("priority", t("Priority"), 0).value(priority(rule)).hint(hint));
    }
    fields.extend([
        Field::check("existing", t("Also send the existing objects"), rule.get(EXISTING) == "Enabled"),
        Field::check("markers", t("Send delete markers"), sends_delete_markers(rule)),
        Field::check("enabled", t("Enabled"), rule.get("Status") != "Disabled"),
    ]);
    fields
}

fn edit(document: &mut Element, at: usize, input: &Input) {
    let status = |name| if input.is_checked(name) { "Enabled" } else { "Disabled" };
    let rule = &mut document.children[at];
    let has_filter = rule.find("Filter").is_some();
    rule.set("ID", input.text("name"));
    rule.set("Status", status("enabled"));
    rule.set(EXISTING, status("existing"));
    rule.set(DELETE_MARKERS, status("markers"));
    if has_filter {
        rule.set("Priority", &input.digits("priority"));
    }
    set_prefix(rule, input);
    // An empty prefix removes its element, which also tells the schema version.
    rule.child(if has_filter { "Filter" } else { "Prefix" });

    for rule in document.children.iter_mut().filter(|child| child.name == "Rule") {
        rule.set(DESTINATION, &format!("{BUCKET_PREFIX}{}", input.text("bucket")));
    }
    document.set("Role", &format!("{ROLE_PREFIX}{}", input.text("remote")));
}

fn form(cx: &Context, document: Element, at: usize) -> Result<Form> {
    let form = Form::edit(t("Replication rule"), cx.param("id"))
        .note(t("A Kodiak destination becomes a read-only replica, and public objects are public there too."))
        .fields(fields(&document, &document.children[at]));
    Ok(SETTING.save(form, target(cx)?, document, move |document, input| edit(document, at, input)))
}

pub async fn add_replication(cx: Context) -> Result<Form> {
    let mut document = SETTING.get(&cx, &target(&cx)?).await?;
    let at = document.children.len();
    document.children.push(new_rule(&document));
    form(&cx, document, at)
}

pub async fn edit_replication(cx: Context) -> Result<Form> {
    let document = SETTING.get(&cx, &target(&cx)?).await?;
    let at = position(&cx, &document)?;
    form(&cx, document, at)
}

pub async fn delete_replication(cx: Context) -> Result<Form> {
    let mut document = SETTING.get(&cx, &target(&cx)?).await?;
    let rule = document.children.remove(position(&cx, &document)?);
    if document.find("Rule").is_none() {
        document.children.clear();
    }
    let form = Form::about(t("Delete"), &format!("{} {}", t("Replication rule"), rule.get("ID"))).warning(t(
        "Changes that no other rule matches are no longer sent. The destination keeps what it has.",
    ));
    Ok(SETTING.save(form, target(&cx)?, document, |_, _| {}))
}
