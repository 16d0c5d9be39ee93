//! The caller's side of a command: sends it to a node, and passes its events on.

use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::de::DeserializeOwned;

use super::{Context, Needs, Outcome, Prepared, Request, openapi};
use crate::config::layers::salvage;
use crate::config::settings::Settings;
use crate::config::{data, host_folder};
use crate::destination::{Destination, folder_of, has_default_node};
use crate::local::{self, Greeting, Line};
use crate::output::complain;
use crate::output::redirect::{self, Event, Sink};
use crate::profile::Profile;
use crate::s3_client::Connection;

/// A node that takes longer is hung, and the command runs without it.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// A node sends a heartbeat every few seconds. Without a quorum, it first waits for the store to check the key.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// How often a command that only reads is sent, if nodes stop while they run it.
const ATTEMPTS: usize = 10;

/// Runs a command, and gives its events to `sink`.
pub fn run(destination: &Destination, request: &Request, sink: Rc<dyn Sink>) -> Result<Outcome> {
    let response = Response { destination, sink, has_output: Cell::new(false), ending: RefCell::new(None) };
    for _ in 0..ATTEMPTS {
        let command = Prepared::new(request.clone())?;
        let effect = command.effect;
        match destination {
            Destination::Local(config) => match local_node(config, &command)? {
                Some(stream) => response.read_from_socket(stream, request)?,
                None => {
                    return run_here(config, command, response.sink)
                        .map_err(|error| with_hint(config, error));
                }
            },
            remote => {
                let other =
                    avoiding(remote, command.leaving_node.as_deref().or(command.own_machine.as_deref()));
                let remote = other.as_ref().unwrap_or(remote);
                let body = serde_json::to_vec(&request.parameters)?;
                let path = openapi::path_of(&request.name);
                Connection::open(remote, SILENCE_TIMEOUT)?
                    .post_for_lines(&path, body, |line| response.receive(line))?;
            }
        }

        if let Some(ending) = response.ending.take() {
            return ending;
        }
        if !effect.only_reads() || response.has_output.get() {
            break;
        }
    }
    bail!("the node has stopped or was cut off during the command. When it is back, run this command again")
}

/// The same profile, with another node first.
fn avoiding(destination: &Destination, node: Option<&str>) -> Option<Destination> {
    let Destination::Profile(profile) = destination else { return None };
    Some(Destination::Profile(Profile { avoided_node: Some(node?.to_owned()), ..*profile.clone() }.into()))
}

/// Runs a command for its result, and prints only its notes.
pub fn ask<T: DeserializeOwned>(destination: &Destination, request: &Request) -> Result<T> {
    struct Notes;

    impl Sink for Notes {
        fn send(&self, event: Event) {
            if let Event::Note { text } = event {
                complain(format_args!("{text}"));
            }
        }
    }

    let Outcome { value, .. } = run(destination, request, Rc::new(Notes))?;
    serde_json::from_value(value).context("cannot parse the response: use the node's version of kodiak")
}

struct Response<'a> {
    destination: &'a Destination,
    sink: Rc<dyn Sink>,
    /// A second attempt would repeat it.
    has_output: Cell<bool>,
    ending: RefCell<Option<Result<Outcome>>>,
}

impl Response<'_> {
    fn receive(&self, line: &[u8]) -> Result<()> {
        match serde_json::from_slice(line).context("the response is not from Kodiak's admin API")? {
            Event::Accepted { addresses, .. } => {
                if let Destination::Profile(profile) = self.destination {
                    profile.learn_nodes(addresses);
                }
            }
            Event::Result { exit_code, value } => {
                _ = self.ending.replace(Some(Ok(Outcome { exit_code, value })))
            }
            Event::Error { message } => _ = self.ending.replace(Some(Err(anyhow!(message)))),
            Event::Heartbeat | Event::Unknown => {}
            event => {
                self.has_output
                    .update(|has| has || matches!(event, Event::Output { .. } | Event::Item { .. }));
                self.sink.send(event);
            }
        }
        Ok(())
    }

    fn read_from_socket(&self, mut stream: UnixStream, request: &Request) -> Result<()> {
        stream.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        if writeln!(stream, "{}", serde_json::to_string(request)?).is_err() {
            return Ok(());
        }

        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
            self.receive(&std::mem::take(&mut line))?;
        }
        Ok(())
    }
}

/// Says how to get started, if the command had neither a node nor a profile.
fn with_hint(config: &Path, error: anyhow::Error) -> anyhow::Error {
    if has_default_node() || folder_of(config) != data::default_folder() {
        return error;
    }
    error
        .context("this machine has no node. Start one with `kodiak up`, or reach a cloud with `kodiak login`")
}

/// The socket of a node that would run the command as this process would.
fn local_node(config: &Path, command: &Prepared) -> Result<Option<UnixStream>> {
    // An invalid drop-in file must not keep an operator from revoking a key.
    let salvaged =
        || (command.entry.needs == Needs::Node).then(|| salvage::settings(folder_of(config))).flatten();
    let Some(settings) = Settings::load(config).ok().or_else(salvaged) else { return Ok(None) };
    if command.leaving_node.as_ref() == Some(&settings.cluster.node) {
        return Ok(None);
    }
    let Some(mut stream) = local::connect(&settings).ok().flatten() else { return Ok(None) };
    stream.set_read_timeout(Some(GREETING_TIMEOUT))?;
    let Some(greeting) = greet(&mut stream) else { return Ok(None) };

    let has_same_settings =
        greeting.config == data::resolve(config) && settings.layers.new_variables().is_empty();
    let is_able = match command.entry.needs {
        _ if command.node().is_some_and(|node| node != settings.cluster.node) => true,
        Needs::Node => true,
        Needs::Database => has_same_settings && greeting.has_database,
        Needs::Folder | Needs::Settings => has_same_settings,
    };
    Ok((is_able && greeting.commands.contains(&command.request.name)).then_some(stream))
}

/// `None` if the node is hung, runs an older release, or does not serve this user.
fn greet(stream: &mut UnixStream) -> Option<Greeting> {
    writeln!(stream, "{}", serde_json::to_string(&local::Request::Command).ok()?).ok()?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).ok()?;
    match serde_json::from_str(&line).ok()? {
        Line::Done(greeting) => Some(greeting),
        Line::Found(_) | Line::Failed(_) => None,
    }
}

fn run_here(config: &Path, command: Prepared, sink: Rc<dyn Sink>) -> Result<Outcome> {
    let folder = folder_of(config);
    ensure!(
        command.entry.needs != Needs::Database || config.exists() || !host_folder::is_host(folder),
        "{} belongs to a hypervisor host: run this command on a control node",
        folder.display()
    );
    if let Some(node) = command.node() {
        let is_own = Settings::load(config)?.cluster.node == node;
        ensure!(
            is_own,
            "only a running node can pass a command on to {node}. Start this node with `kodiak up`"
        );
    }

    let context = Context {
        config: config.to_owned(),
        needs: command.entry.needs,
        is_on_chosen_node: true,
        runner: None,
    };
    redirect::to(sink, || (command.work)(&context))
}
