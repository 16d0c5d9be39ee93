//! The forms that start and end a machine's maintenance, and the card with its progress.

use serde::Deserialize;
use serde_json::json;

use crate::commands;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::ui::{Badge, Cell, Facts, Form, Html, Tone};

/// The result of `kodiak maintenance status`.
#[derive(Deserialize)]
struct Cluster {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    node: String,
    phase: Option<String>,
    step: Option<String>,
    remaining: Vec<String>,
}

fn running(cx: &Context, form: Form, title: Text, command: &'static str) -> Form {
    form.bind("node", cx.param("node"))
        .run(async move |cx, _| commands::run(&cx, title, command, json!({ "name": cx.param("node") })).await)
}

pub async fn start_maintenance(cx: Context) -> Result<Form> {
    let title = t("Start maintenance");
    let form = Form::about(title, cx.param("node"))
        .note(t("Its running servers, volumes and roles move to other machines, so that it can stop."))
        .command("kodiak maintenance start {node}");
    Ok(running(&cx, form, title, "maintenance/start"))
}

pub async fn end_maintenance(cx: Context) -> Result<Form> {
    let title = t("End maintenance");
    let form = Form::about(title, cx.param("node"))
        .note(t("The machine takes work again, and its servers return."))
        .command("kodiak maintenance end {node}");
    Ok(running(&cx, form, title, "maintenance/end"))
}

/// `None` for a node that is in service, and has all its servers back.
pub(super) async fn card(cx: &Context, name: &str) -> Option<Html> {
    let title = t("Maintenance");
    let cluster: Cluster = match commands::read(cx, "maintenance/status").await {
        Ok(cluster) => cluster,
        Err(error) => return Some(Html::of(&Facts::failed(title, &error))),
    };
    let node = cluster.nodes.into_iter().find(|it| it.node == name)?;

    let status = match (node.phase.as_deref(), &node.step) {
        (None, _) if node.remaining.is_empty() => return None,
        (Some("maintenance") | None, None) if !node.remaining.is_empty() => {
            Badge::new(t("Incomplete"), Tone::Bad)
        }
        (Some("maintenance"), None) => Badge::new(t("In maintenance"), Tone::Good),
        _ => Badge::new(t("In progress"), Tone::Busy),
    };
    let step = node.step.map(|step| (t("Latest step"), step.into()));
    let facts = [(t("Status"), Cell::Badge(status))].into_iter().chain(step);
    Some(Html::of(&Facts::new(title, facts).document(node.remaining.join("\n")).section([])))
}
