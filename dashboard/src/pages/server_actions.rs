//! Forms that act on a server.

use serde_json::json;

use super::flavors::{FLAVORS, Flavor};
use super::images::IMAGES;
use super::servers::{SERVERS, Server};
use super::volumes::{VOLUMES, attach_call};
use super::{floating_ips, networks};
use crate::api::Service::Nova;
use crate::api::{Call, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::ui::{Choice, Field, Form};

pub fn action_call(cx: &Context) -> Call {
    Nova.post(format!("/servers/{}/action", cx.id()))
}

async fn form(cx: &Context, title: Text) -> Result<Form> {
    Ok(Form::about(title, SERVERS.get::<Named>(cx).await?.label()))
}

/// An action without parameters.
async fn plain(cx: &Context, title: Text, action: &str, command: &'static str) -> Result<Form> {
    Ok(form(cx, title).await?.command(command).call(action_call(cx).json(json!({ action: null }))))
}

pub async fn start(cx: Context) -> Result<Form> {
    plain(&cx, t("Start"), "os-start", "openstack server start {id}").await
}

pub async fn stop(cx: Context) -> Result<Form> {
    let form = plain(&cx, t("Stop"), "os-stop", "openstack server stop {id}").await?;
    Ok(form.warning(t("The server shuts down. Its disks and addresses are kept.")))
}

pub async fn pause(cx: Context) -> Result<Form> {
    plain(&cx, t("Pause"), "pause", "openstack server pause {id}").await
}

pub async fn unpause(cx: Context) -> Result<Form> {
    plain(&cx, t("Resume"), "unpause", "openstack server unpause {id}").await
}

pub async fn resume(cx: Context) -> Result<Form> {
    plain(&cx, t("Resume"), "resume", "openstack server resume {id}").await
}

pub async fn shelve(cx: Context) -> Result<Form> {
    let form = plain(&cx, t("Shelve"), "shelve", "openstack server shelve {id}").await?;
    Ok(form.warning(t("The server shuts down, and its disk moves to the object store.")))
}

pub async fn unshelve(cx: Context) -> Result<Form> {
    plain(&cx, t("Unshelve"), "unshelve", "openstack server unshelve {id}").await
}

pub async fn lock(cx: Context) -> Result<Form> {
    let form = plain(&cx, t("Lock"), "lock", "openstack server lock {id}").await?;
    Ok(form.note(t("A locked server cannot be changed or deleted.")))
}

pub async fn unlock(cx: Context) -> Result<Form> {
    plain(&cx, t("Unlock"), "unlock", "openstack server unlock {id}").await
}

pub async fn confirm_resize(cx: Context) -> Result<Form> {
    plain(&cx, t("Confirm resize"), "confirmResize", "openstack server resize confirm {id}").await
}

pub async fn revert_resize(cx: Context) -> Result<Form> {
    let form = plain(&cx, t("Revert resize"), "revertResize", "openstack server resize revert {id}").await?;
    Ok(form.warning(t("The server restarts with its previous flavor.")))
}

pub async fn reboot(cx: Context) -> Result<Form> {
    let call = action_call(&cx);
    Ok(form(&cx, t("Reboot"))
        .await?
        .warning(t("Programs that run in the server are stopped."))
        .field(Field::check("hard", t("Cut the power instead of shutting down"), false))
        .command("openstack server reboot {hard?--hard:--soft} {id}")
        .request(|input| {
            call.json(json!({ "reboot": { "type": if input.is_checked("hard") { "HARD" } else { "SOFT" } } }))
        }))
}

pub async fn rename(cx: Context) -> Result<Form> {
    let server: Named = SERVERS.get(&cx).await?;
    Ok(Form::about(t("Rename"), server.label())
        .field(Field::name().value(&server.name))
        .command("openstack server set --name {name} {id}")
        .send(Nova.put(format!("/servers/{}", server.id)), "server"))
}

pub async fn snapshot(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let note = match server.image() {
        Some(_) => t(
            "The snapshot holds only the root disk. You can roll back to it, or launch new servers from it.",
        ),
        None => t(
            "The snapshot holds every attached volume. You can roll back to it, or launch new servers from it.",
        ),
    };
    Ok(Form::about(t("Take snapshot"), server.named.label())
        .note(note)
        .field(Field::name().value(format!("{}-snapshot", server.named.name)))
        .command("openstack server image create --name {name} {id}")
        .then(SERVERS.href(&cx.id()) + "?tab=backups")
        .send(action_call(&cx), "createImage"))
}

pub async fn resize(cx: Context) -> Result<Form> {
    let (server, flavors) = tokio::try_join!(SERVERS.get::<Server>(&cx), FLAVORS.all::<Flavor>(&cx, &[]))?;
    let flavors = Flavor::sorted(flavors);
    let others = flavors.iter().filter(|flavor| flavor.named.name != server.flavor.original_name);
    Ok(Form::about(t("Resize"), server.named.label())
        .warning(t("The server restarts. Afterwards, confirm or revert the resize."))
        .field(Field::select("flavorRef", t("Flavor"), others.map(Flavor::choice)))
        .command("openstack server resize --flavor {flavorRef} {id}")
        .send(action_call(&cx), "resize"))
}

pub async fn rebuild(cx: Context) -> Result<Form> {
    let (server, mut images) =
        tokio::try_join!(SERVERS.get::<Server>(&cx), IMAGES.choices(&cx, &[("status", "active")]))?;
    let own = server.own_image(&cx).await?.unwrap_or_default();
    // If the server's own image is gone, the user must choose one.
    images.insert(0, Choice::new("", "–"));
    Ok(Form::about(t("Rebuild"), server.named.label())
        .warning(t("The image replaces all data on the server's root disk."))
        .field(Field::select("imageRef", t("Image"), images).value(own.0))
        .command(match server.image() {
            Some(_) => "openstack server rebuild --image {imageRef} {id}",
            None => "openstack server rebuild --reimage-boot-volume --image {imageRef} {id}",
        })
        .send(action_call(&cx), "rebuild"))
}

pub async fn attach_volume(cx: Context) -> Result<Form> {
    let server = cx.id();
    Ok(form(&cx, t("Attach volume"))
        .await?
        .field(Field::select("volume", t("Volume"), VOLUMES.choices(&cx, &[("status", "available")]).await?))
        .command("openstack server add volume {id} {volume}")
        .request(move |input| attach_call(&server, &input.id("volume"))))
}

pub async fn add_floating_ip(cx: Context) -> Result<Form> {
    let ports = networks::ports(&cx, &[("device_id", cx.param("id"))]).await?;
    let form = form(&cx, t("Add floating IP")).await?;
    floating_ips::allocation(
        &cx,
        form,
        Field::select("port_id", t("Address"), ports.iter().map(|port| port.choice(""))),
    )
    .await
}
