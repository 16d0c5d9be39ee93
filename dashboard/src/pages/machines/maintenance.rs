//! The forms that start and end a machine's maintenance, and the card with its progress.

use serde::Deserialize;
use serde_json::json;

use super::Machine;
use crate::commands;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::pages::health::OPERATIONS;
use crate::pages::hosts::Host;
use crate::ui::{Badge, Button, Cell, Facts, Form, Html, Tone};

const START: &[&str] = &["start_maintenance"];
const END: &[&str] = &["end_maintenance"];
const BOTH: &[&str] = &["start_maintenance", "end_maintenance"];

/// The result of `kodiak maintenance status`.
#[derive(Deserialize)]
struct Cluster {
    nodes: Vec<Node>,
}

#[derive(Default, Deserialize)]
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

/// The buttons that apply to a machine that is up, and the card if it is not simply in service.
pub(super) async fn controls(cx: &Context, machine: &Machine) -> (Vec<Button>, Option<Html>) {
    let (actions, card) = match &machine.node {
        Some(_) => match commands::read::<Cluster>(cx, "maintenance/status").await {
            Ok(Cluster { nodes }) => {
                let node = nodes.into_iter().find(|it| it.node == machine.name).unwrap_or_default();
                (node.actions(), node.card())
            }
            Err(error) => (BOTH, Some(Html::of(&Facts::failed(t("Maintenance"), &error)))),
        },
        // A joined host has no phase. Maintenance only disables it.
        None if machine.host.as_ref().is_some_and(Host::is_disabled) => (BOTH, None),
        None => (START, None),
    };
    let button = |action: &&str| OPERATIONS.button(action, &[("node", &machine.name)]);
    (actions.iter().map(button).collect(), card)
}

impl Node {
    /// An incomplete start or end can be repeated.
    fn actions(&self) -> &'static [&'static str] {
        match self.phase {
            _ if !self.remaining.is_empty() => BOTH,
            Some(_) => END,
            None => START,
        }
    }

    fn card(self) -> Option<Html> {
        let status = match (self.phase.as_deref(), &self.step) {
            (None, _) if self.remaining.is_empty() => return None,
            (Some("maintenance") | None, None) if !self.remaining.is_empty() => {
                Badge::new(t("Incomplete"), Tone::Bad)
            }
            (Some("maintenance"), None) => Badge::new(t("In maintenance"), Tone::Good),
            _ => Badge::new(t("In progress"), Tone::Busy),
        };
        let step = self.step.map(|step| (t("Latest step"), step.into()));
        let facts = [(t("Status"), Cell::Badge(status))].into_iter().chain(step);
        Some(Html::of(&Facts::new(t("Maintenance"), facts).document(self.remaining.join("\n")).section([])))
    }
}
