//! Form fields, and the validation of what the user entered.

use std::collections::BTreeMap;

use askama::Template;
use askama::filters::HtmlSafe;
use serde_json::{Map, Value};

use crate::api::{Id, Named};
use crate::error::{Error, Result};
use crate::i18n::{Text, t};

#[derive(Clone)]
pub struct Choice {
    pub value: String,
    pub label: String,
    /// Stands for the value in the form's command.
    name: String,
    /// Other fields and the values that they get when this choice is selected.
    sets: Map<String, Value>,
}

impl Choice {
    pub fn new(value: impl Into<String>, label: impl Into<String>) -> Choice {
        Choice { value: value.into(), label: label.into(), name: String::new(), sets: Map::new() }
    }

    pub fn named(self, name: &str) -> Choice {
        Choice { name: name.to_owned(), ..self }
    }

    pub fn sets(mut self, field: &str, value: impl ToString) -> Choice {
        self.sets.insert(field.to_owned(), value.to_string().into());
        self
    }

    fn sets_json(&self) -> String {
        serde_json::to_string(&self.sets).unwrap_or_default()
    }

    /// The usual choices, and any stored value that is not among them, so that saving the form keeps it.
    pub fn including<'a>(usual: &[(&str, Text)], stored: impl IntoIterator<Item = &'a str>) -> Vec<Choice> {
        let is_unusual = |value: &&str| !value.is_empty() && usual.iter().all(|(name, _)| name != value);
        let unusual = stored.into_iter().filter(is_unusual).map(|value| Choice::new(value, value));
        usual.iter().map(|(value, label)| Choice::new(*value, *label)).chain(unusual).collect()
    }
}

impl From<&Named> for Choice {
    fn from(named: &Named) -> Choice {
        Choice::new(&named.id.0, named.label()).named(&named.name)
    }
}

enum Control {
    Text,
    Password,
    Lines,
    /// A large text area, with an example as its placeholder.
    Document(String),
    Date,
    Time,
    Number(i64),
    Check,
    Select(Vec<Choice>),
    Checks(Vec<Choice>),
    /// The script uploads the file after the form is submitted. The field's value is the file's name.
    File,
}

/// A field. Its name is the attribute's name in the API, and in the form's command.
#[derive(Template)]
#[template(path = "field.html")]
pub struct Field {
    name: &'static str,
    label: Text,
    control: Control,
    value: String,
    hint: Option<Text>,
    is_required: bool,
    is_trimmed: bool,
    /// Other fields, and the values that they must have for this one to apply.
    conditions: BTreeMap<&'static str, String>,
    pub(super) is_advanced: bool,
}

impl HtmlSafe for Field {}

impl Field {
    fn new(name: &'static str, label: Text, control: Control) -> Field {
        let is_required = !matches!(control, Control::Check | Control::Checks(_));
        Field {
            name,
            label,
            control,
            value: String::new(),
            hint: None,
            is_required,
            is_advanced: false,
            is_trimmed: false,
            conditions: BTreeMap::new(),
        }
    }

    pub fn text(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::Text)
    }

    pub fn name() -> Field {
        Field::text("name", t("Name"))
    }

    pub fn description() -> Field {
        Field::text("description", t("Description")).optional()
    }

    pub fn password(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::Password)
    }

    pub fn lines(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::Lines)
    }

    pub fn document(name: &'static str, label: Text, example: String) -> Field {
        Field::new(name, label, Control::Document(example))
    }

    /// A day, as `YYYY-MM-DD`.
    pub fn date(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::Date)
    }

    /// A picker in the user's time zone. Its value is in RFC 3339.
    pub fn time(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::Time)
    }

    pub fn number(name: &'static str, label: Text, minimum: i64) -> Field {
        Field::new(name, label, Control::Number(minimum))
    }

    pub fn check(name: &'static str, label: Text, is_checked: bool) -> Field {
        Field::new(name, label, Control::Check).value(is_checked)
    }

    pub fn select(name: &'static str, label: Text, choices: impl IntoIterator<Item = Choice>) -> Field {
        Field::new(name, label, Control::Select(choices.into_iter().collect()))
    }

    /// Any number of choices. Each line of `value` preselects one.
    pub fn checks(name: &'static str, label: Text, choices: Vec<Choice>) -> Field {
        Field::new(name, label, Control::Checks(choices))
    }

    pub fn file(name: &'static str, label: Text) -> Field {
        Field::new(name, label, Control::File)
    }

    pub fn value(self, value: impl ToString) -> Field {
        Field { value: value.to_string(), ..self }
    }

    pub fn hint(self, hint: Text) -> Field {
        Field { hint: Some(hint), ..self }
    }

    pub fn optional(self) -> Field {
        Field { is_required: false, ..self }
    }

    /// Puts the field under "More options".
    pub fn advanced(self) -> Field {
        Field { is_advanced: true, ..self }
    }

    /// Ignores white space around the value.
    pub fn trimmed(self) -> Field {
        Field { is_trimmed: true, ..self }
    }

    /// Shows and reads the field only while another one has this value.
    pub fn shown_if(mut self, other: &'static str, value: impl Into<String>) -> Field {
        self.conditions.insert(other, value.into());
        self
    }

    fn conditions_json(&self) -> String {
        serde_json::to_string(&self.conditions).unwrap_or_default()
    }

    /// The choice's name, or "" if that could be ambiguous. An administrator's client sees every project's security groups.
    fn command_name<'a>(&self, choices: &[Choice], choice: &'a Choice) -> &'a str {
        let is_unique = choices.iter().filter(|other| other.name == choice.name).count() == 1;
        if is_unique && !(self.name.contains("group") && super::viewer::is_admin()) {
            &choice.name
        } else {
            ""
        }
    }

    fn is_chosen(&self, choice: &Choice) -> bool {
        self.value.lines().any(|line| line == choice.value)
    }

    /// The typed value. An empty field is omitted, unless the user has cleared a text.
    fn read(&self, values: &[(String, String)]) -> Result<Option<Value>> {
        let sent = || values.iter().filter(|(name, _)| name == self.name).map(|(_, value)| value.as_str());
        let value_of = |other: &str| {
            values.iter().find(|(name, _)| name == other).map_or("", |(_, value)| value.as_str())
        };
        if self.conditions.iter().any(|(other, wanted)| value_of(other) != wanted) {
            return Ok(None);
        }
        let text = match (sent().next().unwrap_or_default(), &self.control) {
            (text, Control::Lines | Control::Document(_)) => text.trim_start_matches('\u{feff}'),
            (text, _) => text,
        };
        let text = if self.is_trimmed { text.trim() } else { text };
        if self.is_required && text.is_empty() {
            return Err(Error::invalid(t("{} is required.").with(self.label)));
        }
        let invalid = || Error::invalid(t("{} has an invalid value.").with(self.label));
        let chosen = |choices: &[Choice], value: &str| {
            choices.iter().any(|choice| choice.value == value).then(|| Value::from(value)).ok_or_else(invalid)
        };
        Ok(match &self.control {
            Control::Check => Some(Value::Bool(text == "true")),
            Control::Checks(choices) => {
                Some(sent().map(|value| chosen(choices, value)).collect::<Result<_>>()?)
            }
            Control::Text | Control::Lines if text.is_empty() && !self.value.is_empty() => Some("".into()),
            _ if text.is_empty() => None,
            Control::Number(minimum) => {
                Some(text.parse::<i64>().ok().filter(|number| number >= minimum).ok_or_else(invalid)?.into())
            }
            Control::Select(choices) => Some(chosen(choices, text)?),
            Control::Text
            | Control::Password
            | Control::Lines
            | Control::Document(_)
            | Control::Date
            | Control::Time
            | Control::File => Some(text.into()),
        })
    }
}

/// The validated values of a form, by field name.
pub struct Input(pub Map<String, Value>);

impl Input {
    pub(super) fn read(fields: &[Field], values: &[(String, String)]) -> Result<Input> {
        let mut input = Map::new();
        for field in fields {
            input.extend(field.read(values)?.map(|value| (field.name.to_owned(), value)));
        }
        Ok(Input(input))
    }

    /// Leaves out the fields that are missing or invalid.
    pub(super) fn read_valid(fields: &[Field], values: &[(String, String)]) -> Input {
        Input(fields.iter().filter_map(|it| Some((it.name.to_owned(), it.read(values).ok()??))).collect())
    }

    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub fn id(&self, name: &str) -> Id {
        Id(self.text(name).to_owned())
    }

    pub fn number(&self, name: &str) -> Option<i64> {
        self.0.get(name).and_then(Value::as_i64)
    }

    /// A number as text, or "" if the field is empty.
    pub fn digits(&self, name: &str) -> String {
        self.number(name).map(|number| number.to_string()).unwrap_or_default()
    }

    pub fn is_checked(&self, name: &str) -> bool {
        self.0.get(name) == Some(&Value::Bool(true))
    }

    pub fn list(&self, name: &str) -> Vec<&str> {
        self.0.get(name).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect()
    }

    /// Removes a value that is not an attribute of the API.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(values: &[(&str, &str)]) -> Result<Value> {
        let fields = [
            Field::number("size", t("Size"), 1),
            Field::name().optional(),
            Field::description().value("old"),
            Field::select("type", t("Type"), [Choice::new("a", "A")]).optional(),
            Field::check("enabled", t("Enabled"), true),
        ];
        let values: Vec<_> =
            values.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        Input::read(&fields, &values).map(|input| Value::Object(input.0))
    }

    #[test]
    fn input_is_typed_and_limited_to_the_forms_fields() {
        let input = read(&[("size", "2"), ("name", ""), ("project_id", "other")]).unwrap();
        assert_eq!(input, json!({ "size": 2, "description": "", "enabled": false }));
    }

    #[test]
    fn bad_input_names_the_field() {
        for size in ["", "0", "1.5", "99999999999999999999"] {
            assert!(read(&[("size", size)]).unwrap_err().message.starts_with("Size "));
        }
        assert!(read(&[("size", "1"), ("type", "b")]).unwrap_err().message.starts_with("Type "));
    }
}
