//! Form fields, and the validation of what the user entered.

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
}

impl Choice {
    pub fn new(value: impl Into<String>, label: impl Into<String>) -> Choice {
        Choice { value: value.into(), label: label.into() }
    }
}

impl From<&Named> for Choice {
    fn from(named: &Named) -> Choice {
        Choice::new(&named.id.0, named.label())
    }
}

enum Control {
    Text,
    Password,
    Lines,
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
    pub(super) is_advanced: bool,
}

impl HtmlSafe for Field {}

impl Field {
    fn new(name: &'static str, label: Text, control: Control) -> Field {
        let is_required = !matches!(control, Control::Check | Control::Checks(_));
        Field { name, label, control, value: String::new(), hint: None, is_required, is_advanced: false }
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

    pub fn number(name: &'static str, label: Text, minimum: i64) -> Field {
        Field::new(name, label, Control::Number(minimum))
    }

    pub fn check(name: &'static str, label: Text, is_checked: bool) -> Field {
        Field::new(name, label, Control::Check).value(is_checked)
    }

    pub fn select(name: &'static str, label: Text, choices: impl IntoIterator<Item = Choice>) -> Field {
        Field::new(name, label, Control::Select(choices.into_iter().collect()))
    }

    /// Any number of choices. `value` preselects one.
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

    /// The typed value. An empty field is omitted, unless the user has cleared a text.
    fn read(&self, values: &[(String, String)]) -> Result<Option<Value>> {
        let sent = || values.iter().filter(|(name, _)| name == self.name).map(|(_, value)| value.as_str());
        let text = sent().next().unwrap_or_default();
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
            Control::Text | Control::Password | Control::Lines | Control::File => Some(text.into()),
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

    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub fn id(&self, name: &str) -> Id {
        Id(self.text(name).to_owned())
    }

    pub fn number(&self, name: &str) -> Option<i64> {
        self.0.get(name).and_then(Value::as_i64)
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
