//! Refuses input that an API documents and Kodiak does not implement, so that it is never silently ignored.

use serde_json::Value;

use crate::body::Attributes;
use crate::error::{Error, Result};

/// A query parameter or body field that is refused unless its value is neutral.
#[derive(Clone, Copy, Debug)]
pub struct Unsupported {
    pub(crate) name: &'static str,
    neutral: &'static [&'static str],
    hint: &'static str,
}

impl Unsupported {
    /// Refuses every value, except null and empty values in a body.
    pub const fn new(name: &'static str) -> Unsupported {
        Unsupported { name, neutral: &[], hint: "Remove it." }
    }

    /// Accepts these values, which ask for what the service does anyway. They are compared as text, ignoring case.
    pub const fn unless(self, neutral: &'static [&'static str]) -> Unsupported {
        Unsupported { neutral, ..self }
    }

    /// Sets the sentence that tells the client what to do instead.
    pub const fn hint(self, hint: &'static str) -> Unsupported {
        Unsupported { hint, ..self }
    }

    /// The error omits the value, which can be a secret.
    pub(crate) fn check(&self, kind: &str, value: &str) -> Result<()> {
        if self.neutral.iter().any(|neutral| neutral.eq_ignore_ascii_case(value)) {
            return Ok(());
        }
        Err(Error::invalid(format!("The {kind} '{}' is not supported. {}", self.name, self.hint)))
    }
}

/// Refuses the first of these fields that `body` sets. Null, `""`, `[]` and `{}` are always neutral.
pub fn refuse(body: &Attributes, unsupported: &[Unsupported]) -> Result<()> {
    unsupported.iter().try_for_each(|field| match body.get(field.name) {
        None | Some(Value::Null) => Ok(()),
        Some(Value::String(text)) if text.is_empty() => Ok(()),
        Some(Value::Array(items)) if items.is_empty() => Ok(()),
        Some(Value::Object(members)) if members.is_empty() => Ok(()),
        Some(Value::String(text)) => field.check("field", text),
        Some(other) => field.check("field", &other.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::page::Query;

    const UNSUPPORTED: &[Unsupported] =
        &[Unsupported::new("host").hint("Use a type."), Unsupported::new("shared").unless(&["false", "0"])];

    #[test]
    fn fields_are_refused_unless_neutral() {
        let check = |name: &str, value: Value| {
            refuse(&Attributes::from_iter([(name.to_owned(), value)]), UNSUPPORTED).map_err(|e| e.to_string())
        };
        for empty in [json!(null), json!(""), json!([]), json!({})] {
            assert_eq!(check("host", empty), Ok(()));
        }
        for neutral in [json!(false), json!("False"), json!(0)] {
            assert_eq!(check("shared", neutral.clone()), Ok(()));
            assert_eq!(check("host", neutral).unwrap_err(), "The field 'host' is not supported. Use a type.");
        }
        assert!(check("shared", json!(true)).is_err());
        assert_eq!(check("other", json!(true)), Ok(()));
    }

    #[test]
    fn parameters_are_refused_unless_neutral() {
        for (name, value, is_refused) in [
            ("host", "a", true),
            ("host", "", true),
            ("host__contains", "a", true),
            ("hostname", "a", false),
            ("shared", "False", false),
            ("shared", "true", true),
        ] {
            let query = Query::new(vec![("shared".into(), "0".into()), (name.into(), value.into())]);
            assert_eq!(query.refuse(UNSUPPORTED).is_err(), is_refused, "{name}={value}");
        }
    }
}
