//! Lifecycle rules.

use super::rules::Rules;
use crate::i18n::{Text, t};
use crate::s3::{Element, Setting};
use crate::ui::{Badge, Cell, Field, Input};

const EXPIRATION: &str = "Expiration/Days";
const NONCURRENT: &str = "NoncurrentVersionExpiration/NoncurrentDays";
const UPLOADS: &str = "AbortIncompleteMultipartUpload/DaysAfterInitiation";

/// How the table words each condition and action.
const CONDITIONS: [(&str, Text); 3] = [
    ("Prefix", t("Prefix {}")),
    ("ObjectSizeGreaterThan", t("Larger than {} bytes")),
    ("ObjectSizeLessThan", t("Smaller than {} bytes")),
];
const ACTIONS: [(&str, Text); 5] = [
    (EXPIRATION, t("Expire objects after {} days")),
    ("Expiration/Date", t("Expire objects from {}")),
    (NONCURRENT, t("Delete earlier versions after {} days")),
    ("NoncurrentVersionExpiration/NewerNoncurrentVersions", t("Keep {} earlier versions")),
    (UPLOADS, t("Abort uploads after {} days")),
];

const TRANSITIONS: [(&str, Text); 3] = [
    ("Days", t("Move objects after {} days")),
    ("Date", t("Move objects from {}")),
    ("NoncurrentDays", t("Move earlier versions after {} days")),
];

pub static RULES: Rules = Rules {
    setting: Setting {
        resource: "lifecycle",
        root: "LifecycleConfiguration",
        operation: "bucket-lifecycle",
        option: "--lifecycle-configuration",
        is_deletable: true,
    },
    title: t("Lifecycle rules"),
    one: t("Lifecycle rule"),
    empty: t("Add a rule to delete old objects, versions or unfinished uploads automatically."),
    note: t(
        "The rule also deletes existing objects. Conditions and actions that this form does not show are kept.",
    ),
    element: "Rule",
    columns: &[t("Name"), t("Status"), t("Applies to"), t("Actions")],
    cells,
    fields,
    check: |_| Ok(()),
    edit,
};

fn worded(element: &Element, wordings: &[(&str, Text)]) -> Vec<String> {
    let present = wordings.iter().filter(|(path, _)| !element.get(path).is_empty());
    present.map(|(path, text)| text.with(element.get(path))).collect()
}

fn transitions(rule: &Element) -> Vec<String> {
    let moves = rule.all("Transition").chain(rule.all("NoncurrentVersionTransition"));
    let describe = |action: &Element| {
        format!("{} → {}", worded(action, &TRANSITIONS).concat(), action.get("StorageClass"))
    };
    moves.map(describe).collect()
}

pub fn conditions_cell(rule: &Element) -> Cell {
    let filter = rule.find("Filter/And").or(rule.find("Filter")).unwrap_or(rule);
    let mut conditions = worded(filter, &CONDITIONS);
    conditions.extend(
        filter.all("Tag").map(|tag| t("Tag {}").with(format!("{}={}", tag.get("Key"), tag.get("Value")))),
    );
    if conditions.is_empty() { t("All objects").into() } else { Cell::List(conditions) }
}

fn cells(rule: &Element) -> Vec<Cell> {
    let mut actions = transitions(rule);
    actions.extend(worded(rule, &ACTIONS));
    if rule.get("Expiration/ExpiredObjectDeleteMarker") == "true" {
        actions.push(t("Remove expired delete markers").into());
    }
    vec![
        rule.get("ID").to_owned().into(),
        Cell::Badge(Badge::of(rule.get("Status"))),
        conditions_cell(rule),
        Cell::List(actions),
    ]
}

/// Where the rule's prefix goes, unless its filter is one other condition.
fn prefix_path(rule: &Element) -> Option<&'static str> {
    match rule.find("Filter").and_then(|filter| filter.children.first()).map(|it| it.name.as_str()) {
        None if rule.find("Prefix").is_some() => Some("Prefix"),
        None | Some("Prefix") => Some("Filter/Prefix"),
        Some("And") => Some("Filter/And/Prefix"),
        Some(_) => None,
    }
}

pub fn prefix_field(rule: &Element) -> Option<Field> {
    let field = Field::text("prefix", t("Prefix")).optional().value(rule.get(prefix_path(rule)?));
    Some(field.hint(t("Leave it empty to match every name.")))
}

pub fn set_prefix(rule: &mut Element, input: &Input) {
    // A text field cannot hold a line break. Dropping it would make the rule match other objects.
    let is_changed = |path: &&str| rule.get(path).replace(['\r', '\n'], "") != input.text("prefix");
    if let Some(path) = prefix_path(rule).filter(is_changed) {
        rule.set(path, input.text("prefix"));
    }
}

/// `Days` excludes the other kinds of expiration.
fn may_expire_by_age(rule: &Element) -> bool {
    rule.find("Expiration").is_none() || rule.find(EXPIRATION).is_some()
}

fn fields(rule: &Element) -> Vec<Field> {
    let days = |name, label, path| Field::number(name, label, 1).optional().value(rule.get(path));
    let mut fields = vec![Field::name().value(rule.get("ID"))];
    fields.extend(prefix_field(rule));
    fields.extend(may_expire_by_age(rule).then(|| days("days", t("Days until objects expire"), EXPIRATION)));
    fields.extend([
        days("noncurrent", t("Days until earlier versions are deleted"), NONCURRENT),
        days("uploads", t("Days until unfinished uploads are aborted"), UPLOADS),
        Field::check("enabled", t("Enabled"), rule.get("Status") != "Disabled"),
    ]);
    fields
}

fn edit(rule: &mut Element, input: &Input) {
    rule.set("ID", input.text("name"));
    rule.set("Status", if input.is_checked("enabled") { "Enabled" } else { "Disabled" });
    set_prefix(rule, input);
    if rule.find("Prefix").is_none() {
        rule.child("Filter");
    }
    if may_expire_by_age(rule) {
        rule.set(EXPIRATION, &input.digits("days"));
    }
    // Without its days, `NewerNoncurrentVersions` would delete all older versions immediately.
    if rule.find(NONCURRENT).is_some() && input.number("noncurrent").is_none() {
        rule.remove("NoncurrentVersionExpiration");
    }
    rule.set(NONCURRENT, &input.digits("noncurrent"));
    rule.set(UPLOADS, &input.digits("uploads"));
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP_TWO: &str = "<NewerNoncurrentVersions>2</NewerNoncurrentVersions>";

    /// Saves a rule with this noncurrent action while every field is empty, and returns the resulting action.
    fn save_without_days(action: &str) -> Option<Element> {
        let document =
            format!("<Rule><NoncurrentVersionExpiration>{action}</NoncurrentVersionExpiration></Rule>");
        let mut rule = Element::parse(&document).unwrap();
        edit(&mut rule, &Input(serde_json::Map::new()));
        rule.find("NoncurrentVersionExpiration").cloned()
    }

    #[test]
    fn clearing_noncurrent_days_removes_the_whole_action() {
        assert_eq!(save_without_days(&format!("<NoncurrentDays>30</NoncurrentDays>{KEEP_TWO}")), None);
    }

    #[test]
    fn a_noncurrent_action_without_days_is_kept() {
        assert_eq!(save_without_days(KEEP_TWO).unwrap().get("NewerNoncurrentVersions"), "2");
    }
}
