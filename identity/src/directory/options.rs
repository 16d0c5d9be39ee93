//! The options of `/v3/domains/{id}/config`: their names, defaults and valid values.
//!
//! The names and defaults are Keystone's (`keystone/conf/ldap.py`), except that `use_tls` defaults to true.

use serde_json::{Value, json};

use super::client::urls;

/// The values that an option accepts.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    /// The name of an LDAP attribute or object class.
    Name,
    Filter,
    Flag,
    Count,
    FlagOrCount,
    Urls,
    OneOf(&'static [&'static str]),
    /// A list of fields that Keystone does not read from LDAP.
    Ignored,
    /// Not implemented. Accepts its default and these values, which describe what Kodiak does anyway.
    Fixed(&'static [&'static str]),
}

struct Definition {
    name: &'static str,
    kind: Kind,
    /// As JSON.
    default: &'static str,
}

const fn option(name: &'static str, kind: Kind, default: &'static str) -> Definition {
    Definition { name, kind, default }
}

const IDENTITY: &[Definition] =
    &[option("driver", Kind::OneOf(&["sql", "ldap"]), r#""sql""#), option("list_limit", Kind::Count, "null")];

const LDAP: &[Definition] = &[
    option("url", Kind::Urls, r#""ldap://localhost""#),
    option("use_tls", Kind::Flag, "true"),
    option("tls_cacertfile", Kind::Text, "null"),
    option("user", Kind::Text, "null"),
    option("password", Kind::Text, "null"),
    option("suffix", Kind::Text, r#""cn=example,cn=com""#),
    option("query_scope", Kind::OneOf(&["one", "sub"]), r#""one""#),
    option("page_size", Kind::Count, "0"),
    option("user_tree_dn", Kind::Text, "null"),
    option("user_filter", Kind::Filter, "null"),
    option("user_objectclass", Kind::Name, r#""inetOrgPerson""#),
    option("user_id_attribute", Kind::Name, r#""cn""#),
    option("user_name_attribute", Kind::Name, r#""sn""#),
    option("user_mail_attribute", Kind::Name, r#""mail""#),
    option("user_description_attribute", Kind::Name, r#""description""#),
    option("user_enabled_attribute", Kind::Name, r#""enabled""#),
    option("user_enabled_invert", Kind::Flag, "false"),
    option("user_enabled_mask", Kind::Count, "0"),
    option("user_enabled_default", Kind::FlagOrCount, r#""True""#),
    option("user_attribute_ignore", Kind::Ignored, r#"["default_project_id"]"#),
    option("group_tree_dn", Kind::Text, "null"),
    option("group_filter", Kind::Filter, "null"),
    option("group_objectclass", Kind::Name, r#""groupOfNames""#),
    option("group_id_attribute", Kind::Name, r#""cn""#),
    option("group_name_attribute", Kind::Name, r#""ou""#),
    option("group_desc_attribute", Kind::Name, r#""description""#),
    option("group_member_attribute", Kind::Name, r#""member""#),
    // Members are always matched both by DN and by ID.
    option("group_members_are_ids", Kind::Flag, "false"),
    option("group_attribute_ignore", Kind::Ignored, "[]"),
    option("alias_dereferencing", Kind::Fixed(&["never"]), r#""default""#),
    option("chase_referrals", Kind::Fixed(&["false"]), "null"),
    option("debug_level", Kind::Fixed(&["0"]), "null"),
    option("tls_cacertdir", Kind::Fixed(&[]), "null"),
    option("tls_req_cert", Kind::Fixed(&[]), r#""demand""#),
    option("user_pass_attribute", Kind::Fixed(&[]), r#""userPassword""#),
    option("user_default_project_id_attribute", Kind::Fixed(&[]), "null"),
    option("user_enabled_emulation", Kind::Fixed(&[]), "false"),
    option("user_enabled_emulation_dn", Kind::Fixed(&[]), "null"),
    option("user_enabled_emulation_use_group_config", Kind::Fixed(&[]), "false"),
    option("user_additional_attribute_mapping", Kind::Fixed(&[]), "[]"),
    option("group_additional_attribute_mapping", Kind::Fixed(&[]), "[]"),
    option("use_pool", Kind::Fixed(&["false"]), "true"),
    option("pool_size", Kind::Fixed(&[]), "10"),
    option("pool_retry_max", Kind::Fixed(&[]), "3"),
    option("pool_retry_delay", Kind::Fixed(&[]), "0.1"),
    option("pool_connection_timeout", Kind::Fixed(&[]), "-1"),
    option("pool_connection_lifetime", Kind::Fixed(&[]), "600"),
    option("use_auth_pool", Kind::Fixed(&["false"]), "true"),
    option("auth_pool_size", Kind::Fixed(&[]), "100"),
    option("auth_pool_connection_lifetime", Kind::Fixed(&[]), "60"),
];

const GROUPS: [(&str, &[Definition]); 2] = [("identity", IDENTITY), ("ldap", LDAP)];

/// The fields that Kodiak always reads from LDAP.
const READ_FIELDS: [&str; 5] = ["id", "name", "email", "description", "enabled"];

/// One option of a domain.
#[derive(Clone, Debug)]
pub struct Setting {
    /// `identity` or `ldap`.
    pub group: String,
    /// The option's name in the group.
    pub name: String,
    /// The value as the client sent it.
    pub value: Value,
}

impl Setting {
    /// Whether this is the named option.
    pub fn is(&self, group: &str, name: &str) -> bool {
        self.group == group && self.name == name
    }

    /// The value as text. Null and the empty string select the default.
    pub fn text(&self) -> Option<String> {
        text(&self.value)
    }

    /// Why the option cannot take effect, if so. The message never contains a password or a URL.
    pub fn check(&self) -> Result<(), String> {
        let wrong = |why: &str| format!("the option {} in group {} {why}", self.name, self.group);
        let definition = definition(&self.group, &self.name).ok_or_else(|| wrong("is not supported"))?;
        let takes_list = matches!(definition.kind, Kind::Ignored | Kind::Fixed(_));
        if self.value.is_object() || (self.value.is_array() && !takes_list) {
            return Err(wrong("must be a scalar"));
        }
        self.text().map_or(Ok(()), |value| definition.check(&value).map_err(|why| wrong(&why)))
    }

    /// Tempest requires that an update can store any driver name, and a URL of any scheme. The domain then reports
    /// the error when it is used.
    pub fn is_unchecked_in_update(&self) -> bool {
        let is_plain = self.value.as_str().is_some_and(|value| !has_credentials(value));
        is_plain && (self.is("identity", "driver") || self.is("ldap", "url"))
    }
}

impl Definition {
    fn default(&self) -> Value {
        serde_json::from_str(self.default).unwrap_or_default()
    }

    fn check(&self, value: &str) -> Result<(), String> {
        let is_count = value.parse::<u32>().is_ok();
        let (is_valid, expected) = match self.kind {
            Kind::Text => return Ok(()),
            Kind::Urls if urls(value).into_iter().all(is_server) => return Ok(()),
            Kind::Urls => {
                return Err(
                    "must be ldaps://HOST or ldap://HOST without credentials, or a list of them".into()
                );
            }
            Kind::Name => (
                value.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.;".contains(letter)),
                "must be the name of an attribute or object class".into(),
            ),
            Kind::Filter => (
                ldap3::parse_filter(format!("(&{value})")).is_ok(),
                "must be an LDAP filter in parentheses".into(),
            ),
            Kind::Flag => (flag(value).is_some(), "must be true or false".into()),
            Kind::Count => (is_count, "must be an integer of at least 0".into()),
            Kind::FlagOrCount => {
                (is_count || flag(value).is_some(), "must be true, false or an integer".into())
            }
            Kind::OneOf(values) => (values.contains(&value), format!("must be {}", values.join(" or "))),
            Kind::Ignored => (
                !value.split(',').any(|field| READ_FIELDS.contains(&field.trim())),
                format!("cannot contain any of {}", READ_FIELDS.join(", ")),
            ),
            Kind::Fixed(neutral) => {
                let default = text(&self.default());
                let mut accepted = default.as_deref().into_iter().chain(neutral.iter().copied());
                let is_neutral = accepted.any(|accepted| accepted.eq_ignore_ascii_case(value));
                (is_neutral, format!("is not implemented and must be omitted or {}", self.default))
            }
        };
        if is_valid { Ok(()) } else { Err(format!("{expected}, but is {value:?}")) }
    }
}

fn definition(group: &str, name: &str) -> Option<&'static Definition> {
    let (_, definitions) = GROUPS.into_iter().find(|(known, _)| *known == group)?;
    definitions.iter().find(|definition| definition.name == name)
}

/// Every option but the password, with its default, by group.
pub fn defaults() -> Value {
    let mut all = json!({});
    for (group, definitions) in GROUPS {
        for definition in definitions.iter().filter(|definition| definition.name != "password") {
            all[group][definition.name] = definition.default();
        }
    }
    all
}

/// The default of an option in the group `ldap`.
pub(super) fn ldap_default(name: &str) -> Option<String> {
    text(&definition("ldap", name)?.default())
}

/// Keystone reads values as if they came from an INI file, so `"2"` and `2` are the same.
pub(super) fn text(value: &Value) -> Option<String> {
    let written = match value {
        Value::Null => return None,
        Value::String(written) => written.clone(),
        Value::Array(items) => items.iter().filter_map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    };
    Some(written).filter(|written| !written.is_empty())
}

/// A boolean as oslo.config spells it.
pub(super) fn flag(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "on" | "yes" => Some(true),
        "false" | "0" | "off" | "no" => Some(false),
        _ => None,
    }
}

/// Responses show the URL, and Keystone's `%(password)s` is not substituted.
fn has_credentials(url: &str) -> bool {
    url.contains('@') || url.contains("%(")
}

fn is_server(url: &str) -> bool {
    let has_host =
        reqwest::Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(|host| !host.is_empty()));
    has_host && !has_credentials(url) && (url.starts_with("ldap://") || url.starts_with("ldaps://"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_json_and_is_accepted() {
        for (group, definitions) in GROUPS {
            for Definition { name, default, .. } in definitions {
                let value = serde_json::from_str(default).unwrap();
                assert_eq!(Setting { group: group.into(), name: (*name).into(), value }.check(), Ok(()));
            }
        }
    }
}
