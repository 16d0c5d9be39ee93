//! Validates and compiles a policy document.

use super::action::Actions;
use super::condition::Condition;
use super::json::{Json, Object};
use super::key::Key;
use super::pattern::{Pattern, Syntax};
use super::principal::Principals;
use super::{Policy, Statement};

/// The largest policy, not counting white space between tokens.
pub(crate) const MAX_BYTES: usize = 20 << 10;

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

/// The reason for a `MalformedPolicy` error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed(pub(crate) String);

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
    pub(crate) fn parse(text: &str, bucket: Option<&str>) -> Result<Policy, Malformed> {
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
            if let Some(id) = optional_string(element, "Sid")?.filter(|id| !id.is_empty()) {
                if ids.contains(&id) {
                    return malformed(format!("Statement IDs (SID) in a single policy must be unique: {id}"));
                }
                ids.push(id);
            }
            statements.push(Statement::parse(element, variables)?);
            if let (Some(bucket), Some(statement)) = (bucket, statements.last()) {
                check_applies(element, statement, bucket)?;
            }
        }
        statements.sort_by_key(|statement| statement.allows);
        let mut facts = [Actions::default(); 3];
        for statement in &statements {
            let in_resources = statement.resources.iter().flat_map(Pattern::variables);
            let keys = statement.conditions.iter().flat_map(Condition::keys).chain(in_resources);
            for fact in keys.filter_map(Key::fact) {
                facts[fact as usize] = facts[fact as usize].union(statement.actions);
            }
        }
        Ok(Policy { public: statements.iter().any(Statement::is_public), statements, facts })
    }
}

impl Statement {
    fn parse(statement: &Object, variables: bool) -> Result<Statement, Malformed> {
        let allows = match optional_string(statement, "Effect")? {
            Some("Allow") => true,
            Some("Deny") => false,
            Some(other) => return malformed(format!("Invalid effect: {other}")),
            None => return malformed("Missing required field Effect"),
        };
        let principal = Element::find(statement, "Principal")?;
        if principal.negated && allows {
            return malformed("NotPrincipal can be used only with \"Effect\": \"Deny\".");
        }
        let action = Element::find(statement, "Action")?;
        let mut actions = Actions::default();
        for name in action.strings("Action")? {
            let named = Actions::named(name);
            if named.is_empty() {
                return malformed(format!("Policy has invalid action: {name}"));
            }
            actions = actions.union(named);
        }
        let resource = Element::find(statement, "Resource")?;
        let patterns = resource.strings("Resource")?.into_iter();
        let resources = patterns.map(|arn| Pattern::parse(resource_path(arn)?, Syntax::Glob, variables));
        let conditions = statement.get("Condition").map(|block| Condition::parse_block(block, variables));
        Ok(Statement {
            allows,
            actions: if action.negated { actions.complement() } else { actions },
            principals: Principals::parse(principal.value, principal.negated)?,
            resources: resources.collect::<Result<_, _>>()?,
            other_resources: resource.negated,
            conditions: conditions.transpose()?.unwrap_or_default(),
        })
    }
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

/// The `bucket` or `bucket/key` part of an S3 ARN.
fn resource_path(arn: &str) -> Result<&str, Malformed> {
    let path = arn.strip_prefix("arn:aws:s3:::").filter(|path| !path.is_empty());
    path.ok_or_else(|| {
        Malformed(format!("Policy has invalid resource: {arn} is not arn:aws:s3:::BUCKET[/KEY]."))
    })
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
