//! The forms that change disks and nodes.

use serde_json::Value;

use crate::commands;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::ui::{Choice, Field, Form};

/// Makes the form run a command with its fields, and with the request's node as the parameter `node_as`.
fn running(cx: &Context, form: Form, (title, command): (Text, &'static str), node_as: &'static str) -> Form {
    form.bind("node", cx.param("node")).run(async move |cx, mut input| {
        input.set(node_as, cx.param("node"));
        commands::run(&cx, title, command, Value::Object(input.0)).await
    })
}

/// One disk can hold several devices.
fn device_field(cx: &Context) -> Field {
    Field::select("name", t("Device"), cx.params("device").into_iter().map(|name| Choice::new(name, name)))
}

fn path_field() -> Field {
    Field::text("path", t("Path"))
        .trimmed()
        .hint(t("An empty directory on the node, where the new disk is mounted"))
}

pub async fn add_disk(cx: Context) -> Result<Form> {
    let title = t("Add a disk");
    let form = Form::about(title, cx.param("node"))
        .note(t("Mount the disk on the node first. Data then moves to it in the background."))
        .fields([
            Field::name().trimmed(),
            path_field(),
            Field::text("class", t("Device class")).trimmed().optional().advanced(),
        ])
        .command("kodiak device add {name} {path} --class {class} --node {node}");
    Ok(running(&cx, form, (title, "device/add"), "node"))
}

pub async fn replace_disk(cx: Context) -> Result<Form> {
    let title = t("Replace the disk");
    let form = Form::about(title, cx.param("node"))
        .warning(t(
            "A failed disk is given up and rebuilt from the others. A working one is drained first. Without a path, the new disk must be mounted in the place of the old one.",
        ))
        .fields([device_field(&cx), path_field().optional()])
        .command("kodiak device replace --node {node} {name} {path}");
    Ok(running(&cx, form, (title, "device/replace"), "node"))
}

pub async fn remove_disk(cx: Context) -> Result<Form> {
    let title = t("Remove the disk");
    let form = Form::about(title, cx.param("node"))
        .warning(t("Its data moves to the other disks. Keep it mounted until this page no longer shows it."))
        .field(device_field(&cx))
        .command("kodiak device remove {name} --node {node}");
    Ok(running(&cx, form, (title, "device/remove"), "node"))
}

pub async fn drain_node(cx: Context) -> Result<Form> {
    let title = t("Drain the node");
    let form = Form::about(title, cx.param("node"))
        .warning(t("All its data moves to the other nodes. Its servers stay: drain its host for them."))
        .command("kodiak node drain {node}");
    Ok(running(&cx, form, (title, "node/drain"), "name"))
}
