//! The card that tells how to log in to a server.

use askama::Template;
use kodiak_launch::{Cloud, Login, Server};

use super::{LAUNCHES, cloud, command};
use crate::api::Service::Neutron;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::ui::{Badge, Button, Done, Facts, Form, Html, Tone, icon, quote};

#[derive(Default, Template)]
#[template(path = "connect.html")]
struct Card {
    command: Option<String>,
    /// Whether the command needs the `kodiak` program and its credentials.
    needs_client: bool,
    /// The command for computers that have no route to the server.
    alternative: Option<String>,
    badge: Option<Badge>,
    note: Option<Text>,
    button: Option<Button>,
    error: Option<Html>,
}

/// A failure stays inside the card, so that the rest of the server's page works.
pub async fn connect_card(cx: Context) -> Result<Vec<Html>> {
    Ok(match card(&cx).await {
        Ok(card) => card.iter().map(Html::of).collect(),
        Err(error) => vec![Html::of(&Facts::failed(t("Connect"), &error))],
    })
}

async fn card(cx: &Context) -> Result<Option<Card>> {
    let cloud = cloud(cx, cx.project());
    let server = cloud.server(cx.param("id")).await?;
    if !cx.has(Neutron) || !cx.session.may_write || server.tenant_id != cx.project().0 || server.is_stopped()
    {
        return Ok(None);
    }
    // Read first: a launch that ends in between has then left its floating IP.
    let launch = cx.app.launches.of_server(cx, &server.id);
    Ok(Some(match cloud.login(&server).await? {
        Some(login) => commands(cx, &cloud, &server, &login).await?,
        None if launch.as_ref().map_or(server.status == "BUILD", |launch| launch.outcome.is_none()) => Card {
            badge: Some(Badge::new(t("Preparing"), Tone::Busy)),
            note: Some(t("The command appears here when the server has an address.")),
            ..Card::default()
        },
        None => Card {
            note: Some(t("This server is not reachable by SSH. It needs a floating IP and an open port 22.")),
            button: Some(LAUNCHES.button("allow_ssh", &[("id", &server.id)])),
            error: launch.and_then(|launch| launch.error()).as_ref().map(Html::of),
            ..Card::default()
        },
    }))
}

async fn commands(cx: &Context, cloud: &Cloud, server: &Server, login: &Login) -> Result<Card> {
    let tunnel = format!("{} {}", command::kodiak(cx, "ssh"), target(cloud, server).await?);
    let (command, alternative) = match login.is_internal() {
        true => (tunnel, None),
        false => {
            (format!("ssh {}@{}", login.user, login.address), login.floating_ip.as_ref().map(|_| tunnel))
        }
    };
    let note =
        t("This server has no key pair. Logging in needs a key or password from its image or user data.");
    let note = server.key_name.is_none().then_some(note);
    Ok(Card {
        command: Some(command),
        needs_client: login.is_internal(),
        alternative,
        note,
        ..Card::default()
    })
}

async fn target(cloud: &Cloud, server: &Server) -> Result<String> {
    let is_unique = cloud.servers_named(&server.name).await?.len() == 1;
    Ok(quote(if is_unique { server.ssh_name() } else { &server.id }))
}

pub async fn allow_ssh(cx: Context) -> Result<Form> {
    let server = cloud(&cx, cx.project()).server(cx.param("id")).await?;
    let cloud = cloud(&cx, &crate::api::Id(server.tenant_id.clone()));
    let command = format!("{} --allow {}", command::kodiak(&cx, "ssh"), target(&cloud, &server).await?);
    Ok(Form::about(t("Allow SSH"), &server.name)
        .note(t("Opens port 22 and assigns a floating IP. A network without a router gets one."))
        .done(t("{} is reachable by SSH"))
        .computed_command(move |_| command)
        .run(async move |_, _| Ok(cloud.allow_ssh(&server.id).await.map(|()| Done::default())?)))
}
