//! The card that tells how to log in to a server.

use askama::Template;
use http::StatusCode;
use kodiak_launch::{Cloud, Login, Server};

use super::{LAUNCHES, cloud, command};
use crate::api::Id;
use crate::api::Service::Neutron;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::pages::networks;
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
pub async fn connect_card(cx: &Context, image: Option<Id>) -> Option<Html> {
    match card(cx, image).await {
        Ok(card) => card.as_ref().map(Html::of),
        Err(error) => Some(Html::of(&Facts::failed(t("Connect"), &error))),
    }
}

async fn card(cx: &Context, image: Option<Id>) -> Result<Option<Card>> {
    let cloud = cloud(cx, cx.project());
    let server = cloud.server(cx.param("id")).await?;
    if !cx.has(Neutron) || !cx.session.may_write || server.tenant_id != cx.project().0 || server.is_stopped()
    {
        return Ok(None);
    }
    // Read first: a launch that ends in between has then left its floating IP.
    let launch = cx.app.launches.of_server(cx, &server.id);
    Ok(Some(match cloud.login(&server).await? {
        Some(login) => {
            let mut card = commands(cx, &cloud, &server, &login).await?;
            // The image may have been deleted.
            if let Some(image) = image
                && cloud.is_installer(&image.0).await.unwrap_or(false)
            {
                card.note = Some(t(
                    "This server started from an ISO image. SSH works only after you have set it up in the console.",
                ));
            }
            card
        }
        None if launch.as_ref().map_or(server.status == "BUILD", |launch| launch.outcome.is_none())
            || cloud.awaits_lease(&server.id).await? =>
        {
            Card {
                badge: Some(Badge::new(t("Preparing"), Tone::Busy)),
                note: Some(t("The command appears here when the server has an address.")),
                ..Card::default()
            }
        }
        None if is_out_of_reach(cx, &cloud).await? => Card {
            note: Some(t(
                "SSH cannot reach this server, because it is not on a private network. Use its console.",
            )),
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

/// Whether the server has no port that could get a reachable address.
async fn is_out_of_reach(cx: &Context, cloud: &Cloud) -> Result<bool> {
    for port in networks::ports(cx, &[("device_id", cx.param("id"))]).await? {
        match cloud.refuse_internal(&port.network_id.0).await {
            Ok(()) => return Ok(false),
            Err(error) if error.status == StatusCode::BAD_REQUEST => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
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

/// A `kodiak` command with the server that the request is about as its first argument.
pub async fn server_command(cx: &Context, words: &str) -> Result<String> {
    let cloud = cloud(cx, cx.project());
    let server = cloud.server(cx.param("id")).await?;
    Ok(format!("{} {}", command::kodiak(cx, words), target(&cloud, &server).await?))
}

pub async fn allow_ssh(cx: Context) -> Result<Form> {
    let server = cloud(&cx, cx.project()).server(cx.param("id")).await?;
    let cloud = cloud(&cx, &Id(server.tenant_id.clone()));
    let command = format!("{} --allow {}", command::kodiak(&cx, "ssh"), target(&cloud, &server).await?);
    Ok(Form::about(t("Allow SSH"), &server.name)
        .note(t("Opens port 22 and assigns a floating IP. A network without a router gets one."))
        .done(t("{} is reachable by SSH"))
        .computed_command(move |_| command)
        .run(async move |_, _| Ok(cloud.allow_ssh(&server.id).await.map(|()| Done::default())?)))
}
