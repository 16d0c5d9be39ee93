//! The form that launches a server. Only the name has no default.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::flavors::{FLAVORS, Flavor};
use super::images::{IMAGES, Image};
use super::keypairs::{KEYPAIRS, Listed};
use super::networks::{NETWORKS, Network};
use super::security_groups::SECURITY_GROUPS;
use crate::api::Service::Nova;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::ui::{Choice, Field, Form, Input};

/// `image` is preselected if it is in the list.
pub async fn form(cx: &Context, image: &Id) -> Result<Form> {
    let (images, flavors, mut networks, keys, groups) = tokio::try_join!(
        IMAGES.all::<Image>(cx, &[("status", "active")]),
        FLAVORS.all::<Flavor>(cx, &[]),
        NETWORKS.all::<Network>(cx, &[]),
        KEYPAIRS.all::<Listed>(cx, &[]),
        SECURITY_GROUPS.all::<Named>(cx, &[]),
    )?;
    let flavors = Flavor::sorted(flavors);
    let image = images.iter().find(|found| found.named.id == *image).or(images.first());
    let flavor = flavors.iter().find(|flavor| image.is_none_or(|image| flavor.fits(image)));
    networks.retain(|network| network.accepts_servers_of(cx.project()));
    networks.sort_by_key(|network| (network.is_external, network.shared));
    let first = |choices: &[Choice]| choices.first().map(|choice| choice.value.clone()).unwrap_or_default();
    let networks: Vec<Choice> = networks.iter().map(|network| Choice::from(&network.named)).collect();
    let keys: Vec<Choice> = keys.iter().map(|key| Choice::new(key.name(), key.name())).collect();
    let default_group = groups.iter().find(|group| group.name == "default").map(|group| group.id.0.as_str());
    let mut form = Form::new(t("Launch server"));
    if images.is_empty() {
        form = form.note(t("There is no image to start from. Upload one on the Images page first."));
    } else if networks.is_empty() && cx.has(NETWORKS.service) {
        form = form.note(t(
            "This project has no network yet. Without one, the server is reachable only through its console.",
        ));
    }
    let form = form.fields([
        Field::name(),
        Field::select("imageRef", t("Image"), images.iter().map(|image| Choice::from(&image.named)))
            .value(image.map_or("", |image| &image.named.id.0)),
        Field::select("flavorRef", t("Flavor"), flavors.iter().map(Flavor::choice))
            .value(flavor.map_or("", |flavor| &flavor.named.id.0)),
        Field::select("network", t("Network"), networks.clone()).optional().value(first(&networks)),
        Field::select("key_name", t("Key pair"), keys.clone())
            .optional()
            .value(first(&keys))
            .hint(t("You need a key pair to log in over SSH. No password is generated.")),
        Field::checks("groups", t("Security groups"), groups.iter().map(Choice::from).collect())
            .value(default_group.unwrap_or_default())
            .advanced(),
        Field::number("count", t("Number of servers"), 1).value(1).advanced(),
        Field::lines("user_data", t("User data"))
            .optional()
            .advanced()
            .hint(t("A cloud-init file or a shell script.")),
    ]);
    let form = form.command(
        "openstack server create --image {imageRef} --flavor {flavorRef} --network {network} {network?:--no-network} \
         --key-name {key_name} --security-group {groups} --min {count} --max {count} --user-data {<user_data} {name}",
    );
    Ok(form.then("/servers").request(|input| Nova.post("/servers").json(json!({ "server": server(input) }))))
}

fn server(mut input: Input) -> Value {
    let groups: Vec<Value> = input.list("groups").into_iter().map(|id| json!({ "name": id })).collect();
    input.take("groups");
    match input.take("network") {
        Some(network) => input.set("networks", json!([{ "uuid": network }])),
        None => input.set("networks", "none"),
    }
    if !groups.is_empty() && input.text("networks") != "none" {
        input.set("security_groups", groups);
    }
    if let Some(Value::String(text)) = input.take("user_data") {
        input.set("user_data", STANDARD.encode(text));
    }
    let count = input.take("count").unwrap_or(1.into());
    input.set("min_count", count.clone());
    input.set("max_count", count);
    input.0.into()
}
