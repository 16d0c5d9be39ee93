//! Condition operators.

use std::cmp::Ordering;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;

use super::Request;
use super::json::Json;
use super::key::{Key, TLS_VERSION, Value, parse_number, parse_time};
use super::parse::Malformed;
use super::pattern::{Pattern, Syntax};
use super::principal::starts_with_number;

/// One key under one operator. It holds if the request's value matches any of the policy's values.
#[derive(Debug)]
pub(super) struct Condition {
    pub(super) key: Key,
    pub(super) test: Test,
    operator: Operator,
}

#[derive(Clone, Copy, Debug)]
struct Operator {
    kind: Kind,
    negated: bool,
    /// Every value of a multivalued key must pass, rather than one.
    all_values: bool,
    /// The result for a request that lacks the key.
    if_missing: bool,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    String(Syntax),
    Numeric(Comparison),
    Date(Comparison),
    Bool,
    Binary,
    Address,
    Null,
}

type Comparison = fn(Ordering) -> bool;

/// The policy's values, parsed for the operator.
#[derive(Debug)]
pub(super) enum Test {
    Patterns(Vec<Pattern>),
    Compare {
        bounds: Vec<f64>,
        accepts: Comparison,
        parse: fn(&str) -> Option<f64>,
    },
    Networks(Vec<IpNet>),
    /// `true` requires that the key is missing.
    Null(Vec<bool>),
}

impl Operator {
    fn parse(name: &str) -> Option<Operator> {
        let (set, name) = name.split_once(':').map_or((None, name), |(set, name)| (Some(set), name));
        let (name, if_exists) = name.strip_suffix("IfExists").map_or((name, false), |name| (name, true));
        let (kind, negated) = match name {
            "StringEquals" => (Kind::String(Syntax::Exact), false),
            "StringNotEquals" => (Kind::String(Syntax::Exact), true),
            "StringEqualsIgnoreCase" => (Kind::String(Syntax::IgnoreCase), false),
            "StringNotEqualsIgnoreCase" => (Kind::String(Syntax::IgnoreCase), true),
            "StringLike" => (Kind::String(Syntax::Glob), false),
            "StringNotLike" => (Kind::String(Syntax::Glob), true),
            "ArnEquals" | "ArnLike" => (Kind::String(Syntax::Arn), false),
            "ArnNotEquals" | "ArnNotLike" => (Kind::String(Syntax::Arn), true),
            "IpAddress" => (Kind::Address, false),
            "NotIpAddress" => (Kind::Address, true),
            "Bool" => (Kind::Bool, false),
            "BinaryEquals" => (Kind::Binary, false),
            "Null" if !if_exists => (Kind::Null, false),
            _ => match name.strip_prefix("Numeric") {
                Some(relation) => (Kind::Numeric(comparison(relation)?), relation == "NotEquals"),
                None => (Kind::Date(comparison(name.strip_prefix("Date")?)?), name == "DateNotEquals"),
            },
        };
        let all_values = match set {
            None => negated,
            Some("ForAllValues") => true,
            Some("ForAnyValue") => false,
            Some(_) => return None,
        };
        Some(Operator { kind, negated, all_values, if_missing: if_exists || all_values })
    }
}

fn comparison(relation: &str) -> Option<Comparison> {
    Some(match relation {
        "Equals" | "NotEquals" => Ordering::is_eq,
        "LessThan" => Ordering::is_lt,
        "LessThanEquals" => Ordering::is_le,
        "GreaterThan" => Ordering::is_gt,
        "GreaterThanEquals" => Ordering::is_ge,
        _ => return None,
    })
}

impl Condition {
    /// Parses a statement's `Condition` element.
    pub(super) fn parse_block(block: &Json, variables: bool) -> Result<Vec<Condition>, Malformed> {
        let not_object = || Malformed("A Condition and each of its operators must be JSON objects.".into());
        let mut conditions = Vec::new();
        for (name, keys) in block.as_object().ok_or_else(not_object)? {
            let operator =
                Operator::parse(name).ok_or_else(|| Malformed(format!("Invalid Condition type : {name}")))?;
            for (key_name, values) in keys.as_object().ok_or_else(not_object)? {
                let invalid = || Malformed(format!("Policy has an invalid condition key: {key_name}"));
                let key = Key::parse(key_name).ok_or_else(invalid)?;
                let test =
                    Test::parse(operator.kind, &key, values, variables).map_err(|Malformed(why)| {
                        Malformed(format!("Invalid {name} condition on {key_name}: {why}"))
                    })?;
                conditions.push(Condition { key, test, operator });
            }
        }
        Ok(conditions)
    }

    /// `allows` is the effect of the condition's statement.
    pub(super) fn holds(&self, request: &Request<'_>, allows: bool) -> bool {
        if let Some(entity) = request.caller.entity()
            && matches!(self.key, Key::UserId | Key::PrincipalArn)
            && matches!(self.test, Test::Patterns(_))
            && allows != self.operator.negated
            && request.is_foreign()
        {
            // Another account chooses its own names, so only a value with its number or a unique ID can let it in.
            let is_anchored = |start: &str| starts_with_number(start) || start.starts_with(&entity.id);
            let mut anchored = self.patterns().iter().filter(|pattern| is_anchored(pattern.literal_start()));
            let matches = |value: Value<'_>| {
                value.with_text(|text| anchored.any(|pattern| pattern.matches(text, Some(request))))
            };
            return self.key.value(request).is_some_and(matches) != self.operator.negated;
        }
        let holds = self.holds_for(self.key.value(request), request);
        if self.key != Key::TokenIssueTime || request.caller.entity().is_some_and(|entity| entity.is_role) {
            return holds;
        }
        // The key can revoke a user's sessions, but must not give them more than the user has without one.
        let without = self.holds_for(None, request);
        if allows { holds && without } else { holds || without }
    }

    fn holds_for(&self, value: Option<Value<'_>>, request: &Request<'_>) -> bool {
        let passes = |value: &Value<'_>| self.test.matches(value, request) != self.operator.negated;
        match (&self.test, value) {
            (Test::Null(wanted), value) => wanted.contains(&value.is_none()),
            (_, None) => self.operator.if_missing,
            (_, Some(Value::TagKeys(tags))) => {
                self.combine(tags.iter().map(|(key, _)| passes(&Value::Text(key.into()))))
            }
            (_, Some(Value::List(texts))) => {
                self.combine(texts.iter().map(|text| passes(&Value::Text(text.into()))))
            }
            (_, Some(value)) => {
                (self.test.matches(&value, request) || self.names_alias(request)) != self.operator.negated
            }
        }
    }

    fn combine(&self, mut results: impl Iterator<Item = bool>) -> bool {
        if self.operator.all_values { results.all(|passed| passed) } else { results.any(|passed| passed) }
    }

    fn names_alias(&self, request: &Request<'_>) -> bool {
        // A wildcard that was written for an account's name must not match its number.
        let mut numbered =
            self.patterns().iter().filter(|pattern| starts_with_number(pattern.literal_start()));
        numbered.any(|pattern| self.key.alias(request).is_some_and(|alias| pattern.matches_fixed(&alias)))
    }

    /// Whether a request that has the key must match one of the listed strings.
    pub(super) fn lists_values(&self) -> bool {
        !self.operator.negated && matches!(self.test, Test::Patterns(_))
    }

    /// Whether only a request that has one of the listed values passes.
    pub(super) fn requires_match(&self) -> bool {
        !self.operator.negated && !self.operator.if_missing
    }

    /// The condition's key and the variables in its values.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.patterns().iter().flat_map(Pattern::variables).chain([&self.key])
    }

    pub(super) fn patterns(&self) -> &[Pattern] {
        if let Test::Patterns(patterns) = &self.test { patterns } else { &[] }
    }
}

impl Test {
    fn parse(kind: Kind, key: &Key, values: &Json, variables: bool) -> Result<Test, Malformed> {
        let values = values.items().iter().map(|value| match value {
            Json::String(text) if *key == Key::CopySource => Some(text.trim_start_matches('/')),
            Json::String(text) | Json::Scalar(text) => Some(text.as_str()),
            _ => None,
        });
        let values = values.collect::<Option<Vec<_>>>().filter(|values| !values.is_empty());
        let values = values.ok_or_else(|| Malformed("expected a value or a list of values.".into()))?;
        Ok(match kind {
            Kind::String(syntax) => {
                let patterns = values.iter().map(|value| Pattern::parse(value, syntax, variables));
                Test::Patterns(patterns.collect::<Result<_, _>>()?)
            }
            Kind::Numeric(accepts) => {
                let bounds = each(&values, "a number", parse_number)?;
                if *key == Key::TlsVersion && bounds.iter().any(|bound| *bound > TLS_VERSION) {
                    return Err(Malformed(format!("versions above {TLS_VERSION} cannot be told apart.")));
                }
                Test::Compare { bounds, accepts, parse: parse_number }
            }
            Kind::Date(accepts) => {
                Test::Compare { bounds: each(&values, "a date", parse_time)?, accepts, parse: parse_time }
            }
            Kind::Bool => Test::Patterns(each(&values, "true or false", |value| {
                boolean(value).and_then(|_| Pattern::parse(value, Syntax::IgnoreCase, false).ok())
            })?),
            Kind::Binary => Test::Patterns(each(&values, "base64", |value| {
                let bytes = STANDARD.decode(value).ok()?;
                Pattern::parse(&String::from_utf8_lossy(&bytes), Syntax::Exact, false).ok()
            })?),
            Kind::Address => Test::Networks(each(&values, "an IP address or CIDR range", |value| {
                value.parse().ok().or_else(|| value.parse::<IpAddr>().ok().map(IpNet::from))
            })?),
            Kind::Null => Test::Null(each(&values, "true or false", boolean)?),
        })
    }

    fn matches(&self, value: &Value<'_>, request: &Request<'_>) -> bool {
        match self {
            Test::Patterns(patterns) => {
                value.with_text(|text| patterns.iter().any(|pattern| pattern.matches(text, Some(request))))
            }
            Test::Compare { bounds, accepts, parse } => value.number(*parse).is_some_and(|number| {
                bounds.iter().any(|bound| number.partial_cmp(bound).is_some_and(accepts))
            }),
            Test::Networks(networks) => {
                matches!(value, Value::Address(address) if networks.iter().any(|net| net.contains(address)))
            }
            Test::Null(_) => false,
        }
    }
}

fn each<T>(values: &[&str], expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Vec<T>, Malformed> {
    let parse = |value: &&str| parse(value).ok_or_else(|| Malformed(format!("{value:?} is not {expected}.")));
    values.iter().map(parse).collect()
}

fn boolean(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}
