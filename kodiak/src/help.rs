//! The top-level help, which lists the commands by task. Clap itself can only print them as one list.

use std::fmt::Write;

use clap::Command;
use clap::builder::StyledStr;

/// The headings and their commands, with the common ones first.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Run a node", &["up", "setup", "down", "run", "config", "enable"]),
    ("Work from another computer", &["login", "logout", "profiles", "env", "admin"]),
    ("Find a problem", &["status", "check", "health", "doctor", "logs", "audit", "alerts"]),
    ("See what the store is doing", &["usage", "top", "trace"]),
    ("Buckets and keys", &["bucket", "user", "key", "apply", "export", "import", "keyring"]),
    ("Virtual machines", &["launch", "ssh", "server", "volume", "host", "lan", "connect"]),
    ("Disks and clusters", &["device", "node", "cluster", "address", "ring"]),
    ("Disaster recovery", &["recovery", "replication", "checkpoint"]),
    ("Maintenance", &["maintenance", "identity", "database", "queue", "clock"]),
];

/// The last group has every command that [`GROUPS`] does not name, so none can be left out.
const OTHER: &str = "Other commands";

/// The commands under one heading.
pub struct Group<'a> {
    pub title: &'static str,
    pub commands: Vec<&'a Command>,
}

/// Divides the subcommands of `program` into groups.
pub fn groups(program: &Command) -> Vec<Group<'_>> {
    let mut groups = Vec::new();
    for (title, names) in GROUPS {
        let commands = names.iter().filter_map(|name| program.find_subcommand(name)).collect();
        groups.push(Group { title, commands });
    }

    let is_grouped = |name| GROUPS.iter().any(|(_, names)| names.contains(&name));
    let others = program.get_subcommands().filter(|command| !is_grouped(command.get_name()));
    groups.push(Group { title: OTHER, commands: others.collect() });

    groups
}

/// Replaces the list of commands in the help of `program` with the groups.
pub fn grouped(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let width = program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    // Writing to a string cannot fail.
    let mut list = StyledStr::new();
    for Group { title, commands } in groups(&program) {
        let _ = writeln!(list, "{header}{title}:{header:#}");
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(list, "  {literal}{name:width$}{literal:#}  {about}");
        }
        list.push_str("\n");
    }
    list.push_str("Run `kodiak help COMMAND` for the options and examples of a command.");

    // The list is not part of the template, where braces in a description would be read as a tag.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    program.before_help(list).help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Arguments;

    fn help(program: Command, arguments: &[&str]) -> String {
        program.try_get_matches_from(arguments).unwrap_err().to_string()
    }

    #[test]
    fn every_way_to_ask_for_help_lists_each_command_once() {
        let requests: [&[&str]; 4] =
            [&["kodiak"], &["kodiak", "help"], &["kodiak", "-h"], &["kodiak", "--help"]];

        for request in requests {
            let help = help(crate::program(), request);
            assert!(help.contains("\nRun a node:\n  up "), "{request:?}: {help}");

            for command in Arguments::command().get_subcommands() {
                let name = format!("  {} ", command.get_name());
                let about = command.get_about().unwrap().to_string();
                let lines = help.lines().filter(|line| line.starts_with(&name) && line.ends_with(&about));
                assert_eq!(lines.count(), 1, "{request:?} must list{name}once: {help}");
            }
        }
    }

    #[test]
    fn a_new_command_is_listed_before_it_has_a_group() {
        let program = Arguments::command().subcommand(Command::new("new").about("Print {usage}"));
        let help = help(grouped(program), &["kodiak", "--help"]);

        let (_, others) = help.split_once(OTHER).unwrap();
        assert!(others.lines().any(|line| line.starts_with("  new ") && line.ends_with("Print {usage}")));
    }

    #[test]
    fn the_groups_name_exactly_the_commands_that_have_a_task() {
        let program = Arguments::command();
        for name in GROUPS.iter().flat_map(|(_, names)| *names) {
            assert!(program.find_subcommand(name).is_some(), "GROUPS has {name}, which is not a command");
        }

        let others = groups(&program).pop().unwrap().commands;
        let others: Vec<_> = others.into_iter().map(Command::get_name).collect();
        assert_eq!(others, ["completions", "manpages", "version"], "add the new command to GROUPS");
    }

    #[test]
    fn the_help_fits_in_100_columns() {
        let help = help(crate::program(), &["kodiak", "--help"]);
        let long: Vec<_> = help.lines().filter(|line| line.chars().count() > 100).collect();
        assert!(long.is_empty(), "shorten these lines: {long:#?}");
    }

    #[test]
    fn a_subcommand_keeps_its_own_help() {
        let help = help(crate::program(), &["kodiak", "help", "cluster"]);
        assert!(help.contains("\nCommands:\n") && !help.contains(OTHER), "{help}");
    }
}
