//! The form that restores a backup to a new server. Compute applies the recorded settings that the request omits.

use futures_util::TryFutureExt;
use serde::Deserialize;
use serde_json::{Value, json};

use super::cloud;
use crate::api::Service::Nova;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::t;
use crate::pages::flavors::{FLAVORS, Flavor, choice};
use crate::pages::images::IMAGES;
use crate::pages::servers::SERVERS;
use crate::ui::{Choice, Done, Field, Form};

#[derive(Deserialize)]
struct Backup {
    #[serde(flatten)]
    named: Named,
    owner: Option<Id>,
    #[serde(default)]
    image_type: String,
    /// [`Recorded`], as JSON.
    #[serde(default)]
    kodiak_server: String,
}

#[derive(Deserialize)]
struct Recorded {
    flavor: String,
    #[serde(default)]
    networks: Vec<String>,
}

impl Recorded {
    /// The guest expects its interfaces in their old order. Added networks follow them.
    fn interfaces(&self, chosen: &[&str]) -> Value {
        let old = self.networks.iter().map(String::as_str).filter(|id| chosen.contains(id));
        let added = chosen.iter().copied().filter(|id| !self.networks.iter().any(|old| old == id));
        if chosen.is_empty() {
            "none".into()
        } else {
            old.chain(added).map(|id| json!({ "uuid": id })).collect()
        }
    }
}

/// `None` unless the image is one of the project's backups and has its server's settings.
pub async fn form(cx: &Context, image: &Id) -> Result<Option<Form>> {
    let found: Option<Backup> =
        optional(cx.fetch(IMAGES.service.get(IMAGES.item_path(cx, image)), "").await)?;
    let found =
        found.filter(|it| it.image_type.ends_with("backup") && it.owner.as_ref() == Some(cx.project()));
    let Some(backup) = found else { return Ok(None) };
    let Ok(recorded) = serde_json::from_str::<Recorded>(&backup.kodiak_server) else { return Ok(None) };

    let cloud = cloud(cx, cx.project());
    let (flavors, custom, mut networks) = tokio::try_join!(
        FLAVORS.all::<Flavor>(cx, &[]),
        cloud.custom_flavor(&recorded.flavor).err_into::<Error>(),
        cloud.networks().err_into::<Error>(),
    )?;
    let flavors = Flavor::sorted(flavors);
    let custom = custom.map(|it| choice(&it.id, &it.name, [it.vcpus, it.ram, it.disk]));
    // If the server's flavor is gone, the user must choose one.
    let flavors =
        std::iter::once(Choice::new("", "–")).chain(custom).chain(flavors.iter().map(Flavor::choice));
    networks.sort_by_key(|it| recorded.networks.iter().position(|id| *id == it.id).unwrap_or(usize::MAX));
    let networks: Vec<Choice> =
        networks.into_iter().map(|it| Choice::from(&Named { id: Id(it.id), name: it.name })).collect();
    let networks = (!networks.is_empty()).then(|| Field::checks("networks", t("Networks"), networks));

    let form = Form::about(t("Restore to new server"), backup.named.label())
        .note(t(
            "The new server gets copies of the disks and the original's settings, such as its key pair, security groups, high availability and backup schedule. It gets new addresses.",
        ))
        .field(Field::name().trimmed())
        .field(Field::select("flavorRef", t("Flavor"), flavors).value(&recorded.flavor))
        .fields(networks.map(|field| field.value(recorded.networks.join("\n"))))
        .bind("networks", "")
        .command("openstack server create --image {id} --flavor {flavorRef} --network {networks} {networks?:--no-network} {name}");
    Ok(Some(form.run(move |cx, input| async move {
        let server = json!({
            "name": input.text("name"),
            "imageRef": backup.named.id,
            "flavorRef": input.text("flavorRef"),
            "networks": recorded.interfaces(&input.list("networks")),
        });
        let created: Named =
            cx.fetch(Nova.post("/servers").json(json!({ "server": server })), "server").await?;
        Ok(Done { redirect: Some(SERVERS.href(&created.id)), ..Done::default() })
    })))
}
