//! Converts between a command's flags and the JSON object that carries them.
//!
//! The node passes the object through the command's own parser, so every caller gets the same defaults and checks.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use serde_json::{Map, Value};

use crate::config::endpoints::shell_word;

type Parameters = Map<String, Value>;

pub(super) fn is_switch(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::SetTrue)
}

pub(super) fn is_list(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Append)
}

fn is_path(argument: &Arg) -> bool {
    argument.get_value_hint() == ValueHint::AnyPath
}

/// The parameters of `definition` that a command line has.
pub fn from_matches(definition: &Command, matches: &ArgMatches) -> Result<Parameters> {
    let mut parameters = Map::new();
    for argument in definition.get_arguments() {
        let name = argument.get_id().as_str();
        if matches.value_source(name) != Some(ValueSource::CommandLine) {
            continue;
        }

        let values = matches.get_raw(name).into_iter().flatten().map(|value| value.to_str());
        let values: Vec<&str> =
            values.collect::<Option<_>>().with_context(|| format!("{name} is not UTF-8"))?;
        let value = match () {
            () if is_switch(argument) => Value::Bool(true),
            () if is_list(argument) => values.into(),
            () => values.concat().into(),
        };
        parameters.insert(name.to_owned(), value);
    }
    Ok(parameters)
}

/// For a command that runs on this machine, but in a process with another working directory.
pub fn make_paths_absolute(definition: &Command, parameters: &mut Parameters) -> Result<()> {
    for argument in definition.get_arguments().filter(|argument| is_path(argument)) {
        if let Some(Value::String(path)) = parameters.get_mut(argument.get_id().as_str()) {
            let absolute = std::path::absolute(&*path)?;
            absolute.to_str().context("the working directory is not UTF-8")?.clone_into(path);
        }
    }
    Ok(())
}

fn values_of(argument: &Arg, value: &Value) -> Result<Vec<String>> {
    let name = argument.get_id();
    let values = match value {
        Value::Array(values) if is_list(argument) => values.as_slice(),
        value => std::slice::from_ref(value),
    };
    let text = |value: &Value| match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => bail!("the parameter {name} must be a string or a number"),
    };
    let values = values.iter().map(text).collect::<Result<Vec<_>>>()?;
    if let Some(path) = values.iter().find(|path| is_path(argument) && Path::new(path).is_relative()) {
        bail!("{path} is a relative path. Give the absolute path on the node");
    }
    Ok(values)
}

/// Returns the positional arguments and the options.
fn words(definition: &Command, parameters: &Parameters) -> Result<(Vec<String>, Vec<String>)> {
    let mut positionals = Vec::new();
    let mut options = Vec::new();
    for argument in definition.get_arguments() {
        let name = argument.get_id().as_str();
        let Some(value) = parameters.get(name).filter(|value| !value.is_null()) else {
            // The next positional argument would take its place.
            ensure!(!argument.is_required_set(), "the parameter {name} is required");
            continue;
        };

        match argument.get_long() {
            Some(flag) if is_switch(argument) => {
                let is_set =
                    value.as_bool().with_context(|| format!("the parameter {name} must be true or false"))?;
                options.extend(is_set.then(|| format!("--{flag}")));
            }
            Some(flag) => {
                options.extend(values_of(argument, value)?.iter().map(|it| format!("--{flag}={it}")))
            }
            None => positionals.extend(values_of(argument, value)?),
        }
    }
    Ok((positionals, options))
}

pub(super) fn parse(definition: Command, parameters: &Parameters) -> Result<ArgMatches> {
    let is_known = |name: &&String| definition.get_arguments().any(|argument| argument.get_id() == *name);
    if let Some(name) = parameters.keys().find(|name| !is_known(name)) {
        let known = Vec::from_iter(definition.get_arguments().map(|argument| argument.get_id().as_str()));
        bail!(
            "the node runs Kodiak {}, whose `{}` has no parameter {name:?}. Its parameters are {known:?}. \
             Correct the name, or upgrade the node",
            crate::process::version(),
            definition.get_name()
        );
    }

    let (positionals, options) = words(&definition, parameters)?;
    let words = options.into_iter().chain(["--".to_owned()]).chain(positionals);
    definition.no_binary_name(true).try_get_matches_from(words).map_err(|error| {
        // The rest is the usage of the command line.
        let text = error.to_string();
        let problem = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        anyhow!("{}", problem.split_whitespace().collect::<Vec<_>>().join(" "))
    })
}

/// Describes valid parameters for a person.
pub(super) fn command_line(definition: &Command, parameters: &Parameters) -> String {
    let (positionals, options) = words(definition, parameters).unwrap_or_default();
    let options = options.iter().map(|option| match option.split_once('=') {
        Some((flag, value)) => format!("{flag} {}", shell_word(value)),
        None => option.clone(),
    });
    let words = [definition.get_name().to_owned()].into_iter().chain(positionals.iter().map(shell_word));
    words.chain(options).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{COMMANDS, Prepared, Request};
    use super::*;

    fn prepare(name: &str, parameters: Value) -> Result<String> {
        let request = Request { name: name.into(), parameters: serde_json::from_value(parameters)? };
        Prepared::new(request).map(|command| command.describe())
    }

    fn refusal(name: &str, parameters: Value) -> String {
        prepare(name, parameters).unwrap_err().to_string()
    }

    #[test]
    fn a_command_line_arrives_as_it_was_typed() {
        for (name, words) in [
            ("cluster set-replicas", "3 --policy a --policy b --records"),
            ("cluster policy set", "gold --name fast --deprecated false"),
            ("device replace", "d1 /disks/new --force --node n2"),
            ("queue retry", "a b"),
        ] {
            let definition = COMMANDS.iter().find(|entry| entry.name == name).unwrap().definition();
            let matches = definition.clone().no_binary_name(true).get_matches_from(words.split(' '));
            let parameters = from_matches(&definition, &matches).unwrap();
            assert_eq!(prepare(name, parameters.into()).unwrap(), format!("{name} {words}"));
        }
    }

    #[test]
    fn a_value_never_becomes_a_flag() {
        let definition = COMMANDS.iter().find(|entry| entry.name == "node remove").unwrap().definition();
        let matches = parse(definition, json!({ "name": "--force" }).as_object().unwrap()).unwrap();
        assert!(!matches.get_flag("force"));
        assert_eq!(matches.get_one::<String>("name").unwrap(), "--force");
    }

    #[test]
    fn the_api_gets_the_checks_of_the_command_line() {
        assert!(refusal("status", json!({ "max_used": 101 })).contains("101"));
        assert!(refusal("cluster policy add", json!({ "name": "a" })).contains("--replicas"));
        assert!(refusal("node remove", json!({ "name": "n1", "force": "no" })).contains("true or false"));
        assert!(refusal("node remove", json!({ "name": ["a", "b"] })).contains("must be a string"));
        assert!(refusal("device replace", json!({ "path": "/d" })).contains("name is required"));
        assert!(refusal("device add", json!({ "name": "d", "path": "d" })).contains("absolute path"));
    }

    #[test]
    fn a_request_of_a_later_release_is_told_this_version() {
        for message in [refusal("status", json!({ "later": true })), refusal("later", json!({}))] {
            assert!(
                message.contains(env!("CARGO_PKG_VERSION")) && message.contains("\"later\""),
                "{message}"
            );
        }
    }
}
