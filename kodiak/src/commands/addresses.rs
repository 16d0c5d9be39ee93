//! The flags that give each service a listen address.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use kodiak_node::config::settings::units;
use kodiak_node::control_plane::descriptor::SERVICES;

/// The addresses that were given, by service name.
#[derive(Clone, Debug, Default)]
pub struct Addresses(pub BTreeMap<&'static str, SocketAddr>);

impl Args for Addresses {
    fn augment_args(command: Command) -> Command {
        command.args(SERVICES.iter().map(|service| {
            let flag = Arg::new(service.name).long(service.name).value_name("HOST:PORT");
            flag.value_parser(units::resolve).help(service.help)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Addresses {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Addresses, clap::Error> {
        let given =
            SERVICES.iter().filter_map(|service| Some((service.name, *matches.get_one(service.name)?)));
        Ok(Addresses(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}
