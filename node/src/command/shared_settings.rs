//! `kodiak config set`, `unset`, `undo`, `get` and `history`.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde_json::json;

use super::{Command, Context, Effect, Needs, Outcome};
use crate::audit;
use crate::config::data;
use crate::config::layers::entries::dotted;
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::shared::history::{Change, Edit, History};
use crate::config::layers::shared::keys;
use crate::config::settings::Settings;
use crate::output::{complain, say};
use crate::shared_settings::change::{Intent, Made, change_stopped};
use crate::shared_settings::{Effective, Response};
use crate::text::{date, printable, table};

const SET: &str = "Examples:
  kodiak config set log.level debug
  kodiak config set proxy.webhook.events.url https://hooks.example.com/kodiak proxy.webhook.events.token -
  kodiak config set --file settings.toml
The value `-` is read from standard input. A ca_file or jwks_file is read on this computer, and sent to the nodes.
Remotes, issuers, webhooks, rate limits, alerts and the log level apply at once. Other settings need a restart of each node.";

fn set_help() -> String {
    let lines = keys::SHARED.chunks(3).map(|keys| format!("  {}", keys.join(", ")));
    format!("{SET}\n\nThese keys can be shared:\n{}", Vec::from_iter(lines).join(",\n"))
}

/// Change settings for the whole cloud. Every node checks them first.
#[derive(Args, Debug)]
#[command(after_help = set_help())]
pub struct Set {
    /// A key and its value, and then more of them. They change together, in one revision.
    #[arg(value_name = "KEY VALUE", allow_negative_numbers = true)]
    pairs: Vec<String>,
    /// The settings as TOML text. A ca_file or jwks_file in it is that file's content.
    #[arg(long, value_name = "TEXT")]
    toml: Option<String>,
}

impl Set {
    fn edit(&self) -> Result<Edit> {
        keys::setting(keys::entries(self.toml.as_deref(), &self.pairs)?)
    }
}

impl Command for Set {
    const NAME: &'static str = "config set";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn masked_arguments(&self) -> Option<String> {
        Some(self.edit().map_or_else(|_| "(invalid)".into(), |edit| names(&edit)))
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        change(context, Intent::Set(self.edit()?))
    }
}

/// Remove shared settings, so that their defaults apply again.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak config unset log.level proxy.webhook.events")]
pub struct Unset {
    /// A key, or a section with all its keys.
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<String>,
}

impl Command for Unset {
    const NAME: &'static str = "config unset";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        change(context, Intent::Unset(self.keys))
    }
}

/// Take a change of the shared settings back.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak config undo
On a node's own machine, this also works while the node is stopped or the other nodes are down.")]
pub struct Undo {
    /// A revision of `kodiak config history`. Default: the last change that is still in effect.
    revision: Option<u64>,
}

impl Command for Undo {
    const NAME: &'static str = "config undo";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        change(context, Intent::Undo(self.revision))
    }
}

fn names(edit: &Edit) -> String {
    Vec::from_iter(edit.keys().cloned()).join(" ")
}

fn describe(edit: &Edit) -> Vec<String> {
    let line = |(key, value): (&String, &Option<String>)| match value {
        Some(value) => format!("{key} = {}", keys::shown(key, value)),
        None => format!("unset {key}"),
    };
    edit.iter().map(line).map(|line| printable(&line)).collect()
}

fn change(context: &Context, intent: Intent) -> Result<Outcome> {
    let made = match &context.runner {
        Some(runner) => context.block_on(runner.shared_settings()?.change(intent))?,
        None => {
            let own = Settings::load_own(&context.config)?;
            let _lock = data::lock(context.folder())?.context(
                "the node does not respond: it is starting, is hung, or runs an older release. Try again, or stop it",
            )?;
            change_stopped(&own, intent)?
        }
    };
    if made.edit.is_empty() {
        say!("Nothing has changed: the shared settings have these values already.");
    } else {
        if let Some(runner) = &context.runner {
            audit::report(&runner.settings, "ChangeSettings", &names(&made.edit), anyhow::Ok(()))?;
        }
        let undone = made.undone.map(|revision| format!(" undoes revision {revision}")).unwrap_or_default();
        say!("Revision {}{undone}:", made.revision);
        describe(&made.edit).iter().for_each(|line| say!("  {line}"));
    }
    report(&made)
}

/// Says what each node has done. The exit code is 1 if a node that runs could not save or apply the change.
fn report(made: &Made) -> Result<Outcome> {
    let (mut applied, mut restart, mut unreached, mut failed) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (node, response) in &made.nodes {
        let node = node.as_str();
        match response {
            Response::Given(result) => match result.save_error.as_ref().or(result.reload_error.as_ref()) {
                Some(problem) => failed.push(format!("{node}: {problem}")),
                None if result.restart.iter().any(|key| made.edit.contains_key(key)) => restart.push(node),
                None => applied.push(node),
            },
            Response::Failed(problem) => failed.push(format!("{node}: {problem}")),
            Response::OlderRelease | Response::Silent => unreached.push(node),
        }
    }

    [&mut applied, &mut restart, &mut unreached].into_iter().for_each(|nodes| nodes.sort_unstable());
    let list = |nodes: &[&str], text: &str| {
        if !nodes.is_empty() && !made.edit.is_empty() {
            say!("{text}: {}", nodes.join(", "));
        }
    };
    list(&applied, "Applied on");
    list(&restart, "Restart to apply");
    list(&unreached, "Gets it when it is back");
    failed.iter().for_each(|problem| complain(format_args!("Not complete on node {problem}")));
    if made.nodes.is_empty() {
        say!("It applies when the node starts.");
    }
    if !made.is_confirmed {
        complain(format_args!(
            "Warning: most nodes do not have this revision yet. They get it when they reach this one."
        ));
    }

    let value = json!({
        "revision": made.revision, "changes": describe(&made.edit), "is_confirmed": made.is_confirmed,
        "applied": applied, "needs_restart": restart, "unreached": unreached, "failed": failed,
    });
    Outcome::with_code(u8::from(!failed.is_empty()), value)
}

fn history(context: &Context) -> Result<History> {
    match &context.runner {
        Some(runner) => Ok(runner.shared_settings()?.history()),
        None => SharedFile::read_newest(&Settings::load_own(&context.config)?),
    }
}

/// List the changes of the shared settings, without secrets.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak config history")]
pub struct ShowHistory {}

impl Command for ShowHistory {
    const NAME: &'static str = "config history";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let history = history(context)?;
        if history.is_empty() {
            say!("No setting is shared yet. See `kodiak config set --help`.");
        }

        let mut revisions = Vec::new();
        for change @ Change { revision, time, user, edit, .. } in history.recent() {
            let undoes = history.undone_by(change);
            let undone = undoes.map(|revision| format!(", undoes revision {revision}")).unwrap_or_default();
            say!("Revision {revision}, {}, by {}{undone}:", date(*time), printable(user));
            let changes = describe(edit);
            changes.iter().for_each(|line| say!("  {line}"));
            revisions.push(
                json!({ "revision": revision, "time": date(*time), "user": user, "undoes": undoes, "changes": changes }),
            );
        }
        Outcome::of(json!({ "revision": history.revision(), "revisions": revisions }))
    }
}

/// Show settings with their source on every node, without secrets.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak config get proxy.remote")]
pub struct Get {
    /// A key or a section. Default: every key that has a shared value.
    key: Option<String>,
}

type ByNode = Vec<(String, Effective)>;

/// A value that some nodes have from the same source.
#[derive(serde::Serialize)]
struct Setting {
    key: String,
    value: toml::Value,
    source: String,
    needs_restart: bool,
    nodes: Vec<String>,
}

impl Get {
    fn select(&self, history: &History, nodes: ByNode) -> Result<Vec<Setting>> {
        let section = self.key.as_deref().map(keys::parse).transpose()?.map(|key| dotted(&key));
        let shared = history.values();
        let is_wanted = |key: &str| match &section {
            Some(section) => key == section || key.starts_with(&format!("{section}.")),
            None => shared.contains_key(key),
        };

        let mut settings: Vec<Setting> = Vec::new();
        for (node, Effective { rows, restart }) in nodes {
            for row in rows.into_iter().filter(|row| is_wanted(&row.key)) {
                let needs_restart = restart.contains(&row.key);
                let value = if keys::holds_file(&keys::parse(&row.key)?) && row.source.starts_with("shared") {
                    keys::A_FILE.into()
                } else {
                    row.value
                };
                let new = Setting {
                    key: row.key,
                    value,
                    source: row.source,
                    needs_restart,
                    nodes: vec![node.clone()],
                };
                match settings.iter_mut().find(|known| known.is_like(&new)) {
                    Some(known) => known.nodes.push(node.clone()),
                    None => settings.push(new),
                }
            }
        }
        settings.sort_by(|first, second| first.key.cmp(&second.key));
        Ok(settings)
    }
}

impl Setting {
    fn is_like(&self, other: &Setting) -> bool {
        (&self.key, &self.value, &self.source, self.needs_restart)
            == (&other.key, &other.value, &other.source, other.needs_restart)
    }

    fn cells(&self) -> [String; 4] {
        let restart = if self.needs_restart { " (after a restart)" } else { "" };
        [self.key.clone(), self.value.to_string(), self.nodes.join(", "), format!("{}{restart}", self.source)]
            .map(|cell| printable(&cell))
    }
}

/// The settings of the nodes that respond, by name, and the names of the others.
fn effective(context: &Context, history: &History) -> Result<(ByNode, Vec<String>)> {
    let Some(runner) = &context.runner else {
        let settings = Settings::load_own(&context.config)?.with_shared(history.clone())?;
        let own = Effective { rows: settings.layers.rows()?, restart: Vec::new() };
        return Ok((vec![(settings.cluster.node, own)], Vec::new()));
    };

    let shared = runner.shared_settings()?;
    let mut responses = context.block_on(async { Ok(shared.effective_everywhere().await) })?;
    responses.sort_by(|first, second| first.0.cmp(&second.0));
    let (mut nodes, mut unknown) = (Vec::new(), Vec::new());
    for (node, response) in responses {
        match response {
            Response::Given(effective) => nodes.push((node, effective)),
            Response::Failed(problem) => unknown.push(format!("{node} ({problem})")),
            Response::OlderRelease => unknown.push(format!("{node} (it runs an older release)")),
            Response::Silent => unknown.push(format!("{node} (it does not respond)")),
        }
    }
    Ok((nodes, unknown))
}

impl Command for Get {
    const NAME: &'static str = "config get";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let history = history(context)?;
        let (nodes, unknown) = effective(context, &history)?;
        unknown
            .iter()
            .for_each(|node| complain(format_args!("Warning: the settings of {node} are unknown.")));
        let settings = self.select(&history, nodes)?;
        if let Some(key) = &self.key {
            ensure!(
                !settings.is_empty(),
                "no node has a value for {key}. `kodiak config` lists all settings"
            );
        }

        match settings.is_empty() {
            true => say!("No node uses a shared setting. See `kodiak config set --help`."),
            false => {
                say!("{}", table(["KEY", "VALUE", "NODES", "SOURCE"], settings.iter().map(Setting::cells)))
            }
        }
        Outcome::of(json!({ "revision": history.revision(), "settings": settings, "unknown": unknown }))
    }
}
