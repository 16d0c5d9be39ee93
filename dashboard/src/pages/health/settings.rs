//! The Settings tab: the settings that are stored once for the whole cloud, and their history.

use serde::Deserialize;
use serde_json::{Value, json};

use super::OPERATIONS;
use crate::commands;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::ui::{Badge, Cell, Choice, Field, Form, Html, Notice, Row, Table, Tone};

const EXAMPLE: &str =
    "[log]\nlevel = \"debug\"\n\n[proxy.webhook.events]\nurl = \"https://hooks.example.com/kodiak\"\n";

/// The result of `kodiak config get`.
#[derive(Deserialize)]
struct Settings {
    settings: Vec<Setting>,
    /// The nodes whose settings are unknown, each with the reason.
    unknown: Vec<String>,
}

#[derive(Deserialize)]
struct Setting {
    key: String,
    value: Value,
    source: String,
    needs_restart: bool,
    nodes: Vec<String>,
}

/// The result of `kodiak config history`.
#[derive(Deserialize)]
struct History {
    revisions: Vec<Revision>,
}

#[derive(Deserialize)]
struct Revision {
    revision: u64,
    time: String,
    user: String,
    changes: Vec<String>,
}

pub async fn blocks(cx: &Context) -> Result<Vec<Html>> {
    let (Settings { settings, unknown }, History { revisions }) =
        tokio::try_join!(commands::read(cx, "config/get"), commands::read(cx, "config/history"))?;
    let notice =
        |node: &String| Notice { tone: Tone::Warning, text: t("The settings of {} are unknown.").with(node) };
    let tables = [Html::of(&settings_table(settings)), Html::of(&history_table(revisions))];
    Ok(unknown.iter().map(|node| Html::of(&notice(node))).chain(tables).collect())
}

fn settings_table(settings: Vec<Setting>) -> Table {
    let row = |Setting { key, value, source, needs_restart, nodes }| {
        let state = match needs_restart {
            true => Badge::new(t("Needs a restart"), Tone::Warning),
            false => Badge::new(t("Applied"), Tone::Good),
        };
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let menu = ["edit_setting", "unset_setting"].map(|action| OPERATIONS.button(action, &[("id", &key)]));
        let cells =
            [key.clone().into(), value.into(), nodes.join(", ").into(), source.into(), Cell::Badge(state)];
        Row::new(&key, cells).menu(menu.into())
    };
    Table::new(t("Shared settings"), [t("Setting"), t("Value"), t("Nodes"), t("Source"), t("Status")])
        .empty("", t("No setting is shared yet."))
        .section([OPERATIONS.button("set_settings", &[])])
        .wrapping()
        .rows(settings.into_iter().map(row))
}

fn history_table(revisions: Vec<Revision>) -> Table {
    let row = |Revision { revision, time, user, changes }| {
        let revision = revision.to_string();
        let cells = [revision.clone().into(), Cell::time(time), user.into(), changes.join("; ").into()];
        Row::new(&revision, cells).button(OPERATIONS.button("undo_revision", &[("id", &revision)]))
    };
    Table::new(t("History"), [t("Revision"), t("Time"), t("User"), t("Changes")])
        .empty("", t("No setting is shared yet."))
        .section([])
        .wrapping()
        .rows(revisions.into_iter().rev().map(row))
}

pub async fn set_settings(_: Context) -> Result<Form> {
    let title = t("Change settings");
    Ok(Form::new(title)
        .note(t("The change applies to every node, and each node checks it first. Other settings keep their values."))
        .field(Field::document("toml", t("Settings, as in kodiak.toml"), EXAMPLE.to_owned()))
        .command("kodiak config set --toml {toml}")
        .run(async move |cx, input| commands::run(&cx, title, "config/set", Value::Object(input.0)).await))
}

pub async fn edit_setting(cx: Context) -> Result<Form> {
    Ok(Form::edit(t("Edit"), cx.param("id"))
        .note(t("The change applies to every node, and each node checks it first. Other settings keep their values."))
        .field(Field::lines("value", t("New value")).trimmed())
        .command("kodiak config set {id} {value}")
        .run(async |cx, input| {
            let pairs = json!({ "pairs": [cx.param("id"), input.text("value")] });
            commands::run(&cx, t("Change settings"), "config/set", pairs).await
        }))
}

pub async fn unset_setting(cx: Context) -> Result<Form> {
    let (title, key) = (t("Unset"), cx.param("id"));
    // A remote, issuer, webhook or rate limit is invalid without some of its keys.
    let is_named = ["remote", "issuer", "webhook", "rate_limit"].map(|kind| format!("proxy.{kind}."));
    let is_named = is_named.iter().any(|prefix| key.starts_with(prefix))
        || ["checkpoint.", "alerts.mail.", "alerts.webhook."].iter().any(|prefix| key.starts_with(prefix));
    let section = key.rsplit_once('.').filter(|_| is_named).map(|(section, _)| section);
    let choices = section.into_iter().chain([key]).map(|name| Choice::new(name, name));

    Ok(Form::new(title)
        .warning(t("Every node returns to the default. A section is removed with all its keys."))
        .field(Field::select("keys", t("Setting"), choices))
        .command("kodiak config unset {keys}")
        .run(async move |cx, input| commands::run(&cx, title, "config/unset", Value::Object(input.0)).await))
}

pub async fn undo_revision(cx: Context) -> Result<Form> {
    let title = t("Undo");
    Ok(Form::about(title, cx.param("id"))
        .warning(t("The settings of this revision get their earlier values back, on every node."))
        .command("kodiak config undo {id}")
        .run(async move |cx, _| {
            commands::run(&cx, title, "config/undo", json!({ "revision": cx.param("id") })).await
        }))
}
