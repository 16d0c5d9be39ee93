//! The commands that concern a whole cloud, as typed requests.
//!
//! A [`Command`] is a struct whose fields are both its flags and its parameters in the admin API. The [`client`] sends a
//! [`Request`] over the command socket or the network, and the node's [`Runner`] runs it on a thread. If no node on this
//! machine can do that, the client runs the same code in its own process.
//!
//! A command prints with [`crate::output`], and returns the facts of its text as an [`Outcome`].

pub mod admin_keys;
pub mod alerts;
pub mod bucket;
pub mod check;
pub mod checkpoint;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod config;
mod context;
pub mod credentials;
pub mod device;
pub mod host;
pub mod identity;
pub mod logs;
pub mod maintenance;
pub mod node;
pub(crate) mod openapi;
pub mod parameters;
pub mod queue;
pub mod root_key;
mod runner;
pub mod running;
pub mod shared_settings;
mod space;
pub mod status;
pub mod user;

use anyhow::{Context as _, Result};
use clap::{Arg, ArgMatches, Args};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use context::Context;
pub(crate) use runner::{Events, Runner};

/// Every command that a node runs.
const COMMANDS: &[Entry] = &[
    Entry::of::<status::Status>(),
    Entry::of::<check::Check>(),
    Entry::of::<logs::Logs>(),
    Entry::of::<config::Show>(),
    Entry::of::<config::Reload>(),
    Entry::of::<shared_settings::Set>(),
    Entry::of::<shared_settings::Unset>(),
    Entry::of::<shared_settings::Undo>(),
    Entry::of::<shared_settings::Get>(),
    Entry::of::<shared_settings::ShowHistory>(),
    Entry::of::<alerts::Test>(),
    Entry::of::<clock::Confirm>(),
    Entry::of::<root_key::Root>(),
    Entry::of::<checkpoint::Create>(),
    Entry::of::<checkpoint::List>(),
    Entry::of::<bucket::Quota>(),
    Entry::of::<cluster::prepare_move::PrepareMove>(),
    Entry::of::<user::Add>(),
    Entry::of::<user::List>(),
    Entry::of::<user::Disable>(),
    Entry::of::<user::Enable>(),
    Entry::of::<user::Remove>(),
    Entry::of::<device::Add>(),
    Entry::of::<device::Replace>(),
    Entry::of::<device::Remove>(),
    Entry::of::<device::SetWeight>(),
    Entry::of::<device::Accept>(),
    Entry::of::<node::may_stop::MayStop>(),
    Entry::of::<maintenance::Start>(),
    Entry::of::<maintenance::End>(),
    Entry::of::<maintenance::BeforeReboot>(),
    Entry::of::<maintenance::Status>(),
    Entry::of::<maintenance::Restart>(),
    Entry::of::<maintenance::Shutdown>(),
    Entry::of::<node::Drain>(),
    Entry::of::<node::Remove>(),
    Entry::of::<node::Replace>(),
    Entry::of::<cluster::status::Status>(),
    Entry::of::<cluster::watch::Watch>(),
    Entry::of::<cluster::dispersion::DispersionReport>(),
    Entry::of::<cluster::token::MakeToken>(),
    Entry::of::<cluster::policy::List>(),
    Entry::of::<cluster::policy::Add>(),
    Entry::of::<cluster::policy::Set>(),
    Entry::of::<cluster::class::List>(),
    Entry::of::<cluster::class::Set>(),
    Entry::of::<cluster::class::Clear>(),
    Entry::of::<cluster::replicas::SetReplicas>(),
    Entry::of::<cluster::undo::Undo>(),
    Entry::of::<cluster::power::IncreasePartPower>(),
    Entry::of::<cluster::rebalance::Rebalance>(),
    Entry::of::<host::Token>(),
    Entry::of::<host::List>(),
    Entry::of::<host::Drain>(),
    Entry::of::<host::Remove>(),
    Entry::of::<queue::List>(),
    Entry::of::<queue::Show>(),
    Entry::of::<queue::Retry>(),
    Entry::of::<queue::Discard>(),
    Entry::of::<identity::Rotate>(),
    Entry::of::<identity::ResetPassword>(),
    Entry::of::<admin_keys::Token>(),
    Entry::of::<admin_keys::List>(),
    Entry::of::<admin_keys::Revoke>(),
    Entry::of::<admin_keys::Login>(),
    Entry::of::<admin_keys::Logout>(),
    Entry::of::<credentials::Credentials>(),
    Entry::of::<running::List>(),
    Entry::of::<running::Cancel>(),
];

/// The parameter that names the node on which a command runs.
const NODE: &str = "node";

/// A request that a node carries out. Its doc comment and flags are its help, and its description in the admin API.
pub trait Command: Args + Send + 'static {
    /// The words after `kodiak`.
    const NAME: &'static str;
    const NEEDS: Needs = Needs::Folder;
    const NODE: NodeOption = NodeOption::Absent;

    fn effect(&self) -> Effect;

    /// The member that the command may remove. That member cannot see the command to its end.
    fn leaving_node(&self) -> Option<&str> {
        None
    }

    /// The machine whose maintenance this is. If that is a member, the command runs there. The shared address may move
    /// meanwhile, so a profile prefers the address of another member.
    fn own_machine(&self) -> Option<&str> {
        None
    }

    /// What logs and the audit trail show in place of arguments that may be secret.
    fn masked_arguments(&self) -> Option<String> {
        None
    }

    /// Blocks.
    fn run(self, context: &Context) -> Result<Outcome>;
}

/// Decides who may run a command, and what happens when its caller leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A read-only key may run it. It stops with its caller.
    Reads,
    /// Like [`Effect::Reads`], but only for a full key.
    ReadsSecrets,
    /// It concerns only the caller's own key, so any admin key may run it.
    OwnKey,
    /// It runs to its end.
    Changes,
    /// It changes rings step by step. Repeating it follows the first run, and a contrary command ends an abandoned one.
    MovesData,
    /// It migrates servers. Repeating it follows the first run.
    MovesServers,
}

impl Effect {
    pub(crate) fn only_reads(self) -> bool {
        matches!(self, Effect::Reads | Effect::ReadsSecrets)
    }

    fn changes_cloud(self) -> bool {
        self == Effect::Changes || self.moves()
    }

    fn moves(self) -> bool {
        matches!(self, Effect::MovesData | Effect::MovesServers)
    }
}

/// What a command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// A data directory with its `kodiak.toml`. All others take `--config` too.
    Folder,
    Settings,
    Database,
    /// A running node, so there is no fallback.
    Node,
}

/// Whether a command has `--node`, which makes the responding node pass it on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeOption {
    Absent,
    Optional,
    /// A caller on another computer must give it in a cluster, because any node may respond.
    Required,
}

/// A command's result. It can be a failure that has details, such as a store that is not healthy.
#[derive(Debug, Default)]
pub struct Outcome {
    pub exit_code: u8,
    /// What `--json` prints. If it is null, the command's text is all that there is to say.
    pub value: Value,
}

impl Outcome {
    fn of(value: impl Serialize) -> Result<Outcome> {
        Outcome::with_code(0, value)
    }

    fn with_code(exit_code: u8, value: impl Serialize) -> Result<Outcome> {
        Ok(Outcome { exit_code, value: serde_json::to_value(value)? })
    }
}

impl From<()> for Outcome {
    fn from((): ()) -> Outcome {
        Outcome::default()
    }
}

/// A command as it travels. It has only the parameters that were given, so an older node knows most requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub name: String,
    pub parameters: Map<String, Value>,
}

impl Request {
    /// `parameters` is a JSON object.
    pub fn new<T: Command>(parameters: Value) -> Request {
        let parameters = if let Value::Object(parameters) = parameters { parameters } else { Map::new() };
        Request { name: T::NAME.to_owned(), parameters }
    }

    /// Whether both do the same on one node, whichever way they have reached it.
    fn repeats(&self, other: &Request) -> bool {
        let own = |request: &Request| {
            let mut parameters = request.parameters.clone();
            parameters.retain(|name, value| name != NODE && !value.is_null());
            parameters
        };
        self.name == other.name && own(self) == own(other)
    }

    /// Whether this move of data would undo the steps of an `earlier` one, which would then undo its steps in turn.
    fn contradicts(&self, earlier: &Request) -> bool {
        let both = |group: &str| self.name.starts_with(group) && earlier.name.starts_with(group);
        self.name == cluster::undo::Undo::NAME
            || both("cluster class ")
            || both("device ") && self.parameters.get("name") == earlier.parameters.get("name")
    }
}

/// The help and flags of a command, added to `command`.
pub fn define<T: Command>(command: clap::Command) -> clap::Command {
    let help = match T::NODE {
        NodeOption::Absent => return T::augment_args(command),
        NodeOption::Optional => "Run on this member. Default: the local node, or the one that responds",
        NodeOption::Required => "Run on this member. Default: the local node. A cluster's profile needs it",
    };
    T::augment_args(command).arg(Arg::new(NODE).long(NODE).value_name("NAME").help(help))
}

type Work = Box<dyn FnOnce(&Context) -> Result<Outcome> + Send>;

struct Parsed {
    effect: Effect,
    leaving_node: Option<String>,
    own_machine: Option<String>,
    masked_arguments: Option<String>,
    work: Work,
}

/// A [`Command`] without its type.
struct Entry {
    name: &'static str,
    needs: Needs,
    node: NodeOption,
    define: fn(clap::Command) -> clap::Command,
    parse: fn(&ArgMatches) -> Result<Parsed>,
}

impl Entry {
    const fn of<T: Command>() -> Entry {
        Entry {
            name: T::NAME,
            needs: T::NEEDS,
            node: T::NODE,
            define: define::<T>,
            parse: |matches| {
                let command = T::from_arg_matches(matches)?;
                Ok(Parsed {
                    effect: command.effect(),
                    leaving_node: command.leaving_node().map(str::to_owned),
                    own_machine: command.own_machine().map(str::to_owned),
                    masked_arguments: command.masked_arguments(),
                    work: Box::new(|context| command.run(context)),
                })
            },
        }
    }

    fn definition(&self) -> clap::Command {
        (self.define)(clap::Command::new(self.name).disable_help_flag(true))
    }
}

/// A request whose parameters are valid.
pub(crate) struct Prepared {
    pub request: Request,
    pub effect: Effect,
    entry: &'static Entry,
    leaving_node: Option<String>,
    own_machine: Option<String>,
    masked_arguments: Option<String>,
    work: Work,
}

impl Prepared {
    pub fn new(request: Request) -> Result<Prepared> {
        let entry = COMMANDS.iter().find(|entry| entry.name == request.name).with_context(|| {
            let version = crate::process::version();
            format!(
                "the node runs Kodiak {version}, which has no command {:?}. Correct the name, or upgrade the node",
                request.name
            )
        })?;
        let matches = parameters::parse(entry.definition(), &request.parameters)?;
        let Parsed { effect, leaving_node, own_machine, masked_arguments, work } = (entry.parse)(&matches)?;
        Ok(Prepared { request, effect, entry, leaving_node, own_machine, masked_arguments, work })
    }

    /// The value of `--node`.
    fn node(&self) -> Option<&str> {
        self.request.parameters.get(NODE)?.as_str().filter(|_| self.entry.node != NodeOption::Absent)
    }

    /// The command line that makes this request, without `kodiak`.
    pub fn describe(&self) -> String {
        match &self.masked_arguments {
            Some(arguments) => format!("{} {arguments}", self.entry.name),
            None => parameters::command_line(&self.entry.definition(), &self.request.parameters),
        }
    }
}
