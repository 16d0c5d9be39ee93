//! Validates and compiles a policy document.

use super::action::Actions;
use super::condition::Condition;
use super::json::{Json, Object};
use super::key::Key;
use super::pattern::Pattern;
use super::principal::Principals;
use super::resource::{Resources, resource_path};
use super::{Policy, Statement};

/// The largest policy, not counting white space between tokens.
pub const MAX_BYTES: usize = 20 << 10;

/// Bounds the time that one evaluation takes. Any caller can write a session policy.
const MAX_WILDCARDS: usize = 128;

const STATEMENT_FIELDS: [&str; 9] = [
    "Sid",
    "Effect",
    "Principal",
    "NotPrincipal",
    "Action",
    "NotAction",
    "Resource",
    "NotResource",
    "Condition",
];

/// Where a policy is attached, which decides the elements that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    Bucket,
    /// The permissions of a user, group, role or session. It has no principals.
    Identity,
    /// The callers that may assume a role. It has no resources.
    Trust,
}

/// The reason for a `MalformedPolicy` error.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed(pub String);

fn malformed<T>(why: impl Into<String>) -> Result<T, Malformed> {
    Err(Malformed(why.into()))
}

/// The value of an element or of its `Not` form.
struct Element<'a> {
    value: &'a Json,
    negated: bool,
}

impl Policy {
    /// With `bucket`, also checks that the statements can apply to that bucket. Stored policies are parsed without.
    pub fn parse(text: &str, bucket: Option<&str>) -> Result<Policy, Malformed> {
        Policy::compile(text, PolicyKind::Bucket, bucket)
    }

    pub fn parse_as(text: &str, kind: PolicyKind) -> Result<Policy, Malformed> {
        Policy::compile(text.trim_start_matches('\u{feff}'), kind, None)
    }

    fn compile(text: &str, kind: PolicyKind, bucket: Option<&str>) -> Result<Policy, Malformed> {
        let document: Json = serde_json::from_str(text)
            .map_err(|error| Malformed(format!("Policies must be valid JSON: {error}")))?;
        let document = fields(&document, "A policy", &["Version", "Id", "Statement"])?;
        let variables = match document.get("Version").map(Json::as_str) {
            Some(Some("2012-10-17")) => true,
            None | Some(Some("2008-10-17")) => false,
            Some(_) => return malformed("The policy must contain a valid version string: 2012-10-17."),
        };
        optional_string(document, "Id")?;
        let Some(elements) = document.get("Statement").map(Json::items).filter(|all| !all.is_empty()) else {
            return malformed("Missing required field Statement");
        };
        let (mut statements, mut ids) = (Vec::new(), Vec::new());
        for element in elements {
            let element = fields(element, "A statement", &STATEMENT_FIELDS)?;
            let mut label = (statements.len() + 1).to_string();
            if let Some(id) = optional_string(element, "Sid")?.filter(|id| !id.is_empty()) {
                if ids.contains(&id) {
                    return malformed(format!("Statement IDs (SID) in a single policy must be unique: {id}"));
                }
                ids.push(id);
                label = format!("{label} ({id:?})");
            }
            statements.push(Statement::parse(element, label, kind, variables)?);
            if let (Some(bucket), Some(statement)) = (bucket, statements.last()) {
                check_applies(element, statement, bucket)?;
            }
        }
        if kind != PolicyKind::Bucket && statements.iter().map(Statement::cost).sum::<usize>() > MAX_WILDCARDS
        {
            return malformed(format!(
                "A policy can have at most {MAX_WILDCARDS} wildcards, not counting a final *."
            ));
        }
        statements.sort_by_key(|statement| statement.allows);
        let mut facts = [Actions::default(); 3];
        for statement in &statements {
            for fact in statement.keys().filter_map(Key::fact) {
                facts[fact as usize] = facts[fact as usize].union(statement.actions);
            }
        }
        Ok(Policy { public: statements.iter().any(Statement::is_public), statements, facts })
    }
}

impl Statement {
    fn parse(
        statement: &Object,
        label: String,
        kind: PolicyKind,
        variables: bool,
    ) -> Result<Statement, Malformed> {
        let allows = match optional_string(statement, "Effect")? {
            Some("Allow") => true,
            Some("Deny") => false,
            Some(other) => return malformed(format!("Invalid effect: {other}")),
            None => return malformed("Missing required field Effect"),
        };
        let principals = match kind {
            PolicyKind::Identity => prohibit(statement, "Principal").map(|()| Principals::everyone())?,
            _ => {
                let principal = Element::find(statement, "Principal")?;
                if principal.negated && allows {
                    return malformed("NotPrincipal can be used only with \"Effect\": \"Deny\".");
                }
                Principals::parse(principal.value, principal.negated)?
            }
        };
        let action = Element::find(statement, "Action")?;
        let mut actions = parse_actions(&action, kind)?;
        let (resources, other_resources) = match kind {
            PolicyKind::Trust => prohibit(statement, "Resource").map(|()| (Resources::default(), true))?,
            _ => {
                let resource = Element::find(statement, "Resource")?;
                (Resources::parse(&resource.strings("Resource")?, kind, variables)?, resource.negated)
            }
        };
        // An Allow of "everything except" was written with buckets in mind, as in policies imported from MinIO.
        let is_all_elsewhere = other_resources && action.strings("Action")?.contains(&"*");
        if allows && (action.negated || is_all_elsewhere) {
            actions = actions.without_iam();
        }
        let conditions = statement.get("Condition").map(|block| Condition::parse_block(block, variables));
        let conditions = conditions.transpose()?.unwrap_or_default();
        let statement =
            Statement { label, allows, actions, principals, resources, other_resources, conditions };
        statement.check_keys(kind).map(|()| statement)
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.conditions.iter().flat_map(Condition::keys).chain(self.resources.variables())
    }

    fn cost(&self) -> usize {
        self.conditions
            .iter()
            .flat_map(Condition::patterns)
            .chain(self.resources.patterns())
            .map(Pattern::cost)
            .sum()
    }

    fn check_keys(&self, kind: PolicyKind) -> Result<(), Malformed> {
        for key in self.keys().filter(|_| kind == PolicyKind::Bucket) {
            if let Key::Named(name) = key
                && !name.starts_with("aws:")
                && !name.starts_with("s3:")
            {
                return malformed(format!("Policy has an invalid condition key: {name}"));
            }
        }
        // An issuer such as GitHub signs tokens for anyone.
        for provider in self.principals.providers().filter(|_| kind == PolicyKind::Trust && self.allows) {
            let subject = Key::Named(format!("{provider}:sub").to_lowercase());
            if !self.conditions.iter().any(|condition| condition.key == subject && condition.lists_values()) {
                return malformed(format!(
                    "The statement needs a StringEquals or StringLike condition on {provider}:sub."
                ));
            }
        }
        Ok(())
    }
}

fn prohibit(statement: &Object, name: &str) -> Result<(), Malformed> {
    match statement.keys().find(|field| field.trim_start_matches("Not") == name) {
        Some(field) => malformed(format!("Has prohibited field {field}")),
        None => Ok(()),
    }
}

fn parse_actions(element: &Element<'_>, kind: PolicyKind) -> Result<Actions, Malformed> {
    let mut actions = Actions::default();
    for name in element.strings("Action")? {
        let named = Actions::named(name);
        let is_word = |word: &str, others: &str| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
        };
        let is_well_formed = name
            .split_once(':')
            .is_some_and(|(service, action)| is_word(service, "-") && is_word(action, "*?"));
        let is_valid = match kind {
            PolicyKind::Bucket => !named.without_iam().is_empty(),
            PolicyKind::Trust => named.any_on_role(),
            // As on AWS, an unknown action matches nothing. The policies of backup products list several.
            PolicyKind::Identity => !named.is_empty() || is_well_formed,
        };
        if !is_valid {
            return malformed(format!("Policy has invalid action: {name}"));
        }
        actions = actions.union(named);
    }
    Ok(if element.negated { actions.complement() } else { actions })
}

/// Rejects resources outside the bucket, and actions and conditions that could never take effect.
fn check_applies(element: &Object, statement: &Statement, bucket: &str) -> Result<(), Malformed> {
    let (mut on_bucket, mut on_objects) = (statement.other_resources, statement.other_resources);
    for arn in Element::find(element, "Resource")?.strings("Resource")? {
        let path = resource_path(arn)?;
        let (name, has_key) = path.split_once('/').map_or((path, false), |(name, _)| (name, true));
        if !Pattern::glob(name).matches_fixed(bucket) {
            return malformed(format!("Policy has invalid resource: {arn} is not in the bucket {bucket}."));
        }
        on_bucket |= !has_key;
        on_objects |= has_key || name.contains('*');
    }
    let action = Element::find(element, "Action")?;
    for name in action.strings("Action")?.into_iter().filter(|_| !action.negated) {
        let named = Actions::named(name);
        if !(on_bucket && named.any_on_bucket() || on_objects && named.any_on_object()) {
            return malformed(format!("Action does not apply to any resource(s) in statement: {name}"));
        }
    }
    let needs_listing = statement.conditions.iter().any(|condition| matches!(condition.key, Key::Listing(_)));
    if needs_listing && !(on_bucket && statement.actions.any_listing()) {
        return malformed("Conditions do not apply to combination of actions and resources in statement");
    }
    Ok(())
}

fn fields<'a>(value: &'a Json, what: &str, known: &[&str]) -> Result<&'a Object, Malformed> {
    let Some(object) = value.as_object() else { return malformed(format!("{what} must be a JSON object.")) };
    match object.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => malformed(format!("Unknown field {name}")),
        None => Ok(object),
    }
}

fn optional_string<'a>(object: &'a Object, name: &str) -> Result<Option<&'a str>, Malformed> {
    let string =
        |value: &'a Json| value.as_str().ok_or_else(|| Malformed(format!("{name} must be a string.")));
    object.get(name).map(string).transpose()
}

impl<'a> Element<'a> {
    fn find(statement: &'a Object, name: &str) -> Result<Element<'a>, Malformed> {
        match (statement.get(name), statement.get(&format!("Not{name}"))) {
            (Some(value), None) => Ok(Element { value, negated: false }),
            (None, Some(value)) => Ok(Element { value, negated: true }),
            (None, None) => malformed(format!("Missing required field {name}")),
            (Some(_), Some(_)) => malformed(format!("A statement cannot have both {name} and Not{name}.")),
        }
    }

    fn strings(&self, name: &str) -> Result<Vec<&'a str>, Malformed> {
        self.value
            .strings()
            .ok_or_else(|| Malformed(format!("{name} must be a string or a list of strings.")))
    }
}
