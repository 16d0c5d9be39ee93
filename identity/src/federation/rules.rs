//! What is made of what a provider says of somebody.
//!
//! Source: Keystone's documentation of mapping combinations, schema 1.0. A rule holds if each of its `remote` attributes is
//! there and fits; `{0}`, `{1}`, … in `local` are the values of those that only have to be there, or whose values are picked.

use std::collections::BTreeMap;

use kodiak_service::{Error, Result};
use serde::Deserialize;

use crate::drivers::{DomainReference, Reference};

/// Attributes with their values.
pub type Assertion = BTreeMap<String, Vec<String>>;

/// One rule.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    local: Vec<Local>,
    remote: Vec<Remote>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Local {
    user: Option<LocalUser>,
    group: Option<Reference>,
    /// Names of groups in `domain`: a value that stands for several, or names with semicolons between them.
    groups: Option<String>,
    group_ids: Option<String>,
    domain: Option<DomainReference>,
    projects: Vec<LocalProject>,
}

/// Who it is here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LocalUser {
    /// What the provider knows them by, if that is not the name.
    pub id: Option<String>,
    /// The name.
    pub name: Option<String>,
    /// Their mail address.
    pub email: Option<String>,
    /// `local` if it is a user who is here already.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Of a local one.
    pub domain: Option<DomainReference>,
}

/// A project that a user gets roles in. It is made if there is none.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct LocalProject {
    /// Its name, in the provider's domain.
    pub name: String,
    /// The roles.
    pub roles: Vec<LocalRole>,
}

/// A role by its name.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct LocalRole {
    /// The name.
    pub name: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Remote {
    #[serde(rename = "type")]
    kind: String,
    any_one_of: Option<Vec<String>>,
    not_any_of: Option<Vec<String>>,
    whitelist: Option<Vec<String>>,
    blacklist: Option<Vec<String>>,
    #[serde(default)]
    regex: bool,
}

/// Somebody in our words.
#[derive(Clone, Debug, Default)]
pub struct Mapped {
    /// Who.
    pub user: LocalUser,
    /// In which groups.
    pub groups: Vec<Reference>,
    /// With which roles of their own.
    pub projects: Vec<LocalProject>,
}

/// Reads rules.
pub fn parse(text: &str) -> Result<Vec<Rule>> {
    let rules: Vec<Rule> = serde_json::from_str(text)
        .map_err(|error| Error::invalid(format!("Invalid input for field 'rules': {error}.")))?;
    if rules.is_empty() || rules.iter().any(|rule| rule.remote.is_empty()) {
        return Err(Error::invalid(
            "Invalid input for field 'rules': specify at least one rule, each with an entry in 'remote'.",
        ));
    }
    for pattern in rules.iter().flat_map(|rule| &rule.remote).flat_map(Remote::patterns) {
        pattern?;
    }
    Ok(rules)
}

/// What all rules that hold say together; none if they do not say who it is. A pattern that cannot be tried to its end, because it
/// takes too long, says neither yes nor no: then nobody gets in.
pub fn apply(rules: &[Rule], assertion: &Assertion) -> Result<Option<Mapped>> {
    let mut mapped = Mapped::default();
    let mut known = false;
    for rule in rules {
        let Some(picked) = rule.picked(assertion)? else { continue };
        for local in &rule.local {
            known |= local.add(&picked, &mut mapped);
        }
    }
    Ok(known.then_some(mapped))
}

impl Rule {
    /// The values that `local` may use, if the rule holds.
    fn picked(&self, assertion: &Assertion) -> Result<Option<Vec<Vec<String>>>> {
        let mut picked = Vec::new();
        for remote in &self.remote {
            let values = assertion.get(&attribute(&remote.kind)).filter(|values| !values.is_empty());
            let Some(values) = values else { return Ok(None) };
            let listed = |list: &Option<Vec<String>>| match list {
                Some(list) => values.iter().map(|value| remote.lists(list, value)).collect::<Result<_>>(),
                None => Ok(Vec::new()),
            };
            match remote {
                Remote { any_one_of: Some(_), .. } if !listed(&remote.any_one_of)?.contains(&true) => {
                    return Ok(None);
                }
                Remote { not_any_of: Some(_), .. } if listed(&remote.not_any_of)?.contains(&true) => {
                    return Ok(None);
                }
                Remote { any_one_of: Some(_), .. } | Remote { not_any_of: Some(_), .. } => {}
                Remote { whitelist, blacklist, .. } => {
                    let (white, black) = (listed(whitelist)?, listed(blacklist)?);
                    let stays =
                        |at: usize| *white.get(at).unwrap_or(&true) && !black.get(at).unwrap_or(&false);
                    let kept = values.iter().enumerate().filter(|(at, _)| stays(*at));
                    picked.push(kept.map(|(_, value)| value.clone()).collect());
                }
            }
        }
        Ok(Some(picked))
    }
}

impl Remote {
    /// A regular expression matches anywhere in the value, as in Keystone, which uses `re.search`.
    fn lists(&self, list: &[String], value: &str) -> Result<bool> {
        if !self.regex {
            return Ok(list.iter().any(|listed| listed == value));
        }
        for pattern in list {
            let found = fancy_regex::Regex::new(pattern).and_then(|regex| regex.is_match(value));
            let found = found.map_err(|error| {
                tracing::warn!(pattern, %error, "failed to evaluate a mapping's regular expression");
                Error::Unauthenticated
            })?;
            if found {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn patterns(&self) -> impl Iterator<Item = Result<()>> {
        let lists = [&self.any_one_of, &self.not_any_of, &self.whitelist, &self.blacklist];
        lists.into_iter().flatten().flatten().filter(|_| self.regex).map(|pattern| {
            let wrong = |error| Error::invalid(format!("Invalid regular expression {pattern:?}: {error}."));
            fancy_regex::Regex::new(pattern).map(drop).map_err(wrong)
        })
    }
}

impl Local {
    /// Adds what it says; whether that is who somebody is.
    fn add(&self, picked: &[Vec<String>], mapped: &mut Mapped) -> bool {
        let text = |text: &Option<String>| text.as_ref().map(|text| filled(text, picked));
        if let Some(group) = &self.group {
            let (id, name) = (text(&group.id), text(&group.name));
            mapped.groups.push(Reference { id, name, domain: group.domain.clone().or(self.domain.clone()) });
        }
        for id in self.group_ids.iter().flat_map(|ids| several(ids, picked)) {
            mapped.groups.push(Reference { id: Some(id), ..Reference::default() });
        }
        for name in self.groups.iter().flat_map(|names| several(names, picked)) {
            mapped.groups.push(Reference { id: None, name: Some(name), domain: self.domain.clone() });
        }
        for project in &self.projects {
            let name = filled(&project.name, picked);
            mapped.projects.push(LocalProject { name, roles: project.roles.clone() });
        }
        let Some(user) = &self.user else { return false };
        if mapped.user == LocalUser::default() {
            mapped.user = LocalUser {
                id: text(&user.id),
                name: text(&user.name),
                email: text(&user.email),
                kind: user.kind.clone(),
                domain: user.domain.clone(),
            };
        }
        mapped.user.id.is_some() || mapped.user.name.is_some()
    }
}

/// The values that `{0}`, `{1}`, … stand for, and what follows in the text.
fn placed<'a>(text: &'a str, picked: &'a [Vec<String>]) -> Option<(&'a [String], &'a str)> {
    let (number, rest) = text.strip_prefix('{')?.split_once('}')?;
    Some((picked.get(number.parse::<usize>().ok()?)?, rest))
}

/// The text with values in the places of numbers. What is in a value stands for nothing.
fn filled(text: &str, picked: &[Vec<String>]) -> String {
    let (mut filled, mut rest) = (String::new(), text);
    while let Some(letter) = rest.chars().next() {
        if let Some((values, after)) = placed(rest, picked) {
            filled.push_str(&values.join(";"));
            rest = after;
        } else {
            filled.push(letter);
            rest = &rest[letter.len_utf8()..];
        }
    }
    filled
}

/// Names with semicolons between them. A number by itself stands for all its values, whatever is in them: one that was picked
/// does not become two that were not.
fn several(text: &str, picked: &[Vec<String>]) -> Vec<String> {
    let pieces = text.split(';').map(str::trim).filter(|piece| !piece.is_empty());
    let names = pieces.flat_map(|piece| match placed(piece, picked) {
        Some((values, "")) => values.to_vec(),
        _ => vec![filled(piece, picked)],
    });
    names.collect()
}

/// `OIDC-preferred_username` and `HTTP_OIDC_PREFERRED_USERNAME`, as web servers write them, are one attribute.
pub fn attribute(name: &str) -> String {
    let name = name.to_lowercase().replace('-', "_");
    name.strip_prefix("http_").unwrap_or(&name).to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn map(rules: Value, said: &[(&str, &[&str])]) -> Option<Mapped> {
        let values = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        let said = said.iter().map(|(name, said)| (attribute(name), values(said))).collect();
        apply(&parse(&rules.to_string()).unwrap(), &said).unwrap()
    }

    fn names(mapped: &Mapped) -> Vec<&str> {
        mapped.groups.iter().filter_map(|group| group.name.as_deref()).collect()
    }

    #[test]
    fn values_are_put_where_numbers_stand() {
        let rules = json!([{
            "local": [{ "user": { "name": "{0} {1}", "email": "{2}" } }],
            "remote": [
                { "type": "OIDC-given_name" }, { "type": "HTTP_OIDC_FAMILY_NAME" },
                { "type": "OIDC-role", "any_one_of": ["staff"] }, { "type": "OIDC-email" },
            ],
        }]);
        let said =
            [("OIDC-given_name", &["Ada"][..]), ("OIDC-family_name", &["L"]), ("OIDC-email", &["a@x"])];
        assert!(map(rules.clone(), &said).is_none());
        let staff = [&said[..], &[("OIDC-role", &["guest", "staff"])]].concat();
        let mapped = map(rules, &staff).unwrap();
        assert_eq!((mapped.user.name.as_deref(), mapped.user.email.as_deref()), (Some("Ada L"), Some("a@x")));
    }

    #[test]
    fn lists_pick_groups_and_all_rules_that_hold_count() {
        let domain = json!({ "id": "d" });
        let rules = |pick: Value| {
            json!([
                { "local": [{ "user": { "name": "{0}" } }], "remote": [{ "type": "sub" }] },
                { "local": [{ "groups": "{0}", "domain": domain }], "remote": [pick] },
                { "local": [{ "group": { "name": "all", "domain": domain } }],
                  "remote": [{ "type": "groups", "not_any_of": ["bots.*"], "regex": true }] },
            ])
        };
        let said = [("sub", &["u"][..]), ("groups", &["dev", "ops", "admins"])];
        for (pick, groups) in [
            (json!({ "type": "groups" }), vec!["dev", "ops", "admins", "all"]),
            (json!({ "type": "groups", "whitelist": ["dev", "x"] }), vec!["dev", "all"]),
            (json!({ "type": "groups", "blacklist": ["admins"] }), vec!["dev", "ops", "all"]),
            (json!({ "type": "groups", "whitelist": ["^o"], "regex": true }), vec!["ops", "all"]),
        ] {
            assert_eq!(names(&map(rules(pick), &said).unwrap()), groups);
        }
        let bot = [("sub", &["u"][..]), ("groups", &["bots-1"])];
        assert_eq!(names(&map(rules(json!({ "type": "groups" })), &bot).unwrap()), ["bots-1"]);
        assert!(map(rules(json!({ "type": "groups" })), &said[1..]).is_none(), "nobody knows who it is");
    }

    #[test]
    fn a_pattern_matches_anywhere_in_a_value_unless_it_is_anchored() {
        let groups = |list: &str, pattern: &str, mail: &str| {
            let condition = json!({ "type": "mail", list: [pattern], "regex": true });
            let local = json!({ "user": { "name": "u" }, "groups": "{0}", "domain": { "id": "d" } });
            let rules = json!([{ "local": [local], "remote": [condition, { "type": "mail" }] }]);
            map(rules, &[("mail", &[mail])]).map_or(0, |mapped| mapped.groups.len())
        };
        for (pattern, mail, matches) in [
            (r"@guest\.example$", "bob@guest.example", true),
            (r"@guest\.example$", "bob@guest.example.org", false),
            ("guest", "bob@guest.example", true),
            ("^guest", "bob@guest.example", false),
        ] {
            for (list, admits_matches) in
                [("any_one_of", true), ("whitelist", true), ("not_any_of", false), ("blacklist", false)]
            {
                let expected = usize::from(matches == admits_matches);
                assert_eq!(groups(list, pattern, mail), expected, "{list} {pattern} {mail}");
            }
        }
    }

    #[test]
    fn what_is_in_a_value_is_neither_a_number_nor_a_list() {
        let rules = json!([{
            "local": [{ "user": { "name": "{0}" }, "groups": "{1}; all", "domain": { "id": "d" } }],
            "remote": [{ "type": "sub" }, { "type": "groups", "blacklist": ["admins"] }],
        }]);
        let mapped = map(rules, &[("sub", &["{1}"]), ("groups", &["x;admins", "admins"])]).unwrap();
        assert_eq!(mapped.user.name.as_deref(), Some("{1}"));
        assert_eq!(names(&mapped), ["x;admins", "all"]);
    }

    #[test]
    fn who_makes_a_pattern_take_too_long_does_not_slip_past_it() {
        let slow = "(a|b|ab)*(?>c)";
        let long = "ab".repeat(64);
        let said = Assertion::from([("sub".into(), vec!["u".into()]), ("groups".into(), vec![long])]);
        for list in ["any_one_of", "not_any_of", "whitelist", "blacklist"] {
            let remote = json!([{ "type": "sub" }, { "type": "groups", list: [slow], "regex": true }]);
            let rules = json!([{ "local": [{ "user": { "name": "{0}" } }], "remote": remote }]);
            assert!(apply(&parse(&rules.to_string()).unwrap(), &said).is_err(), "{list}");
        }
    }

    #[test]
    fn a_rule_with_an_empty_local_is_valid_and_admits_nobody() {
        assert!(map(json!([{ "local": [], "remote": [{ "type": "sub" }] }]), &[("sub", &["u"])]).is_none());
    }

    #[test]
    fn rules_that_make_no_sense_are_refused() {
        for bad in [
            json!([]),
            json!([{ "remote": [{ "type": "x" }] }]),
            json!([{ "local": [{ "user": {} }], "remote": [] }]),
            json!([{ "local": [{ "user": {} }], "remote": [{ "type": "x", "any_of": [] }] }]),
            json!([{ "local": [{ "user": {} }], "remote": [{ "type": "x", "whitelist": ["("], "regex": true }] }]),
        ] {
            assert!(parse(&bad.to_string()).is_err(), "{bad}");
        }
    }
}
