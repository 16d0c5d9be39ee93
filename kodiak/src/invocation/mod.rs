//! The command line of a command that a node carries out: its own flags, the choice of the cloud, and `--json`.

mod printer;

use std::marker::PhantomData;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Result, ensure};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches, value_parser};
use kodiak_node::command::{self, Command, Needs, Request, client, parameters};
use kodiak_node::destination::{Choice, Destination};

pub use printer::Printer;

const CONFIG: &str = "config";
const JSON: &str = "json";

#[derive(Debug)]
pub struct Invocation<T> {
    request: Request,
    choice: Choice,
    config: Option<PathBuf>,
    pub json: bool,
    command: PhantomData<T>,
}

fn definition<T: Command>() -> clap::Command {
    command::define::<T>(clap::Command::new(T::NAME))
}

impl<T: Command> Invocation<T> {
    pub fn destination(&self) -> Result<Destination> {
        let Some(config) = &self.config else { return self.choice.resolve() };
        ensure!(
            !self.choice.is_explicitly_remote(),
            "--config cannot be combined with --profile or --endpoint"
        );
        Ok(Destination::Local(config.clone()))
    }

    /// The value of one of the command's own flags, as it was typed.
    pub fn parameter(&self, name: &str) -> Option<&serde_json::Value> {
        self.request.parameters.get(name)
    }

    pub fn set_parameter(&mut self, name: &str, value: serde_json::Value) {
        self.request.parameters.insert(name.to_owned(), value);
    }

    /// Prints the command's output, and ends the process if its exit code is not 0.
    pub fn run(mut self) -> Result<()> {
        let destination = self.destination()?;
        if matches!(destination, Destination::Local(_)) && self.parameter("node").is_none() {
            parameters::make_paths_absolute(&definition::<T>(), &mut self.request.parameters)?;
        }

        let printer = Rc::new(Printer::new(self.json));
        let outcome = client::run(&destination, &self.request, printer.clone());
        printer.end_progress();
        let outcome = outcome?;
        printer.finish(outcome.value);
        match outcome.exit_code {
            0 => Ok(()),
            code => std::process::exit(code.into()),
        }
    }
}

impl<T: Command> FromArgMatches for Invocation<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Invocation<T>, clap::Error> {
        let parameters = parameters::from_matches(&definition::<T>(), matches)
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidUtf8, error))?;
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let config = (T::NEEDS != Needs::Folder).then(|| matches.get_one::<PathBuf>(CONFIG)).flatten();
        // A variable gives way to any flag that chooses the cloud.
        let config =
            config.filter(|_| is_flag(CONFIG) || !["data", "endpoint", "profile"].into_iter().any(is_flag));
        Ok(Invocation {
            request: Request { name: T::NAME.to_owned(), parameters },
            choice: Choice::from_arg_matches(matches)?,
            config: config.cloned(),
            json: matches.get_flag(JSON),
            command: PhantomData,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Invocation::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl<T: Command> Args for Invocation<T> {
    fn augment_args(command: clap::Command) -> clap::Command {
        let json = Arg::new(JSON).long(JSON).action(ArgAction::SetTrue).help("Print JSON");
        let config = Arg::new(CONFIG)
            .long(CONFIG)
            .value_name("CONFIG")
            .value_parser(value_parser!(PathBuf))
            .help("The configuration file of `kodiak run`, in place of a data directory");
        let command = Choice::augment_args(command::define::<T>(command).arg(json));
        command.args((T::NEEDS != Needs::Folder).then_some(config))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}
