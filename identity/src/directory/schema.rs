//! How a directory is searched and its entries are read, beyond what `kodiak.toml` can say.

use ldap3::{Scope, dn_escape};

use super::Entry;
use super::options::flag;

/// The settings of a directory that only `/v3/domains/{id}/config` has options for.
pub struct Schema {
    /// How far below the tree DNs a search goes.
    pub scope: Scope,
    /// The attribute with a user's description.
    pub description: Option<String>,
    /// Without a rule, every user who is found is enabled.
    pub enabled: Option<EnabledRule>,
    /// If the ID attribute has several values, use the one in the DN, as Keystone does, instead of the first.
    pub prefers_dn: bool,
}

/// Keystone's `user_enabled_*` options.
pub struct EnabledRule {
    /// The attribute that holds the state.
    pub attribute: String,
    /// If not 0, the attribute is an integer, and a user who has all these bits is disabled.
    pub mask: u32,
    /// The value for an entry without the attribute.
    pub default: String,
    /// Whether true means disabled. It does not apply to a mask.
    pub invert: bool,
}

impl Default for Schema {
    fn default() -> Schema {
        Schema { scope: Scope::Subtree, description: None, enabled: None, prefers_dn: false }
    }
}

impl Schema {
    /// Whether the directory lets this user in.
    pub fn is_enabled(&self, user: &Entry) -> bool {
        self.enabled.as_ref().is_none_or(|rule| rule.admits(user.text(&rule.attribute)))
    }

    /// The value from which an entry's ID is derived.
    pub fn local_id<'a>(&self, entry: &'a Entry, attribute: &str) -> Option<&'a [u8]> {
        let values = entry.all(attribute);
        let is_in_dn = |value: &&Vec<u8>| {
            let rdn = format!("{attribute}={},", dn_escape(String::from_utf8_lossy(value)));
            entry.dn.to_lowercase().starts_with(&rdn.to_lowercase())
        };
        let in_dn = if self.prefers_dn && values.len() > 1 { values.iter().find(is_in_dn) } else { None };
        in_dn.or(values.first()).map(Vec::as_slice)
    }
}

impl EnabledRule {
    fn admits(&self, value: Option<&str>) -> bool {
        let text = value.unwrap_or(&self.default);
        let (number, mask) = (text.parse::<i64>().ok(), i64::from(self.mask));
        match number {
            Some(bits) if mask != 0 => bits & mask != mask,
            None if mask != 0 => value.is_none() && flag(text) == Some(true),
            _ if value.is_none() => {
                flag(text).unwrap_or(number.is_some_and(|number| number != 0)) != self.invert
            }
            // Keystone reads numbers only from the attribute named `enabled`.
            Some(number) if self.attribute == "enabled" => (number != 0) != self.invert,
            _ => text.eq_ignore_ascii_case("true") != self.invert,
        }
    }
}
