//! The form that launches a server. `kodiak_launch` has the steps, which `kodiak launch` shares.

mod command;
mod connect;
pub mod pending;
mod transport;

use connect::allow_ssh;
pub use connect::connect_card;
use futures_util::TryFutureExt;
use kodiak_launch::{Flavor, Image, Key, Launch, NetworkChoice, Source};
use pending::dismiss;
pub use transport::cloud;

use super::flavors;
use super::images::IMAGES;
use super::keypairs::{KEYPAIRS, Listed};
use super::security_groups::SECURITY_GROUPS;
use crate::api::Service::{Cinder, Neutron};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, action};
use crate::ui::{Choice, Field, Form, Input};

/// The choice of a key pair or network that does not exist yet. No name or id can have this value.
const NEW: &str = "+";

pub static LAUNCHES: Kind = Kind {
    slug: "launches",
    nested: &[action!(allow_ssh, t("Allow SSH")), action!(dismiss, t("Dismiss"))],
    ..Kind::BASE
};

/// What the form offers.
struct Options {
    /// The ids of other projects' images that are not public.
    foreign: Vec<String>,
    sources: Vec<Source>,
    flavors: Vec<Flavor>,
    networks: Vec<kodiak_launch::Named>,
    keys: Vec<Listed>,
    groups: Vec<Named>,
}

/// `image` is the id of an image, or the name of a catalogue entry, to preselect.
pub async fn form(cx: &Context, image: &Id) -> Result<Form> {
    let options = Options::load(cx).await?;
    let mut form = Form::new(t("Launch server")).done(t("Launching {}"));
    if options.sources.is_empty() {
        form = form.note(t("There is no image to start from. Upload one on the Images page first."));
    }
    form =
        form.field(Field::name().trimmed()).fields(options.image_fields(image)?).fields(options.key_fields());
    if cx.has(Neutron) {
        form = form.fields(options.network_fields());
    }
    if cx.has(Cinder) {
        form = form.field(Field::check("ha", t("Highly available"), false).hint(t(
            "Keeps the disk in the object store. If its host fails, the server restarts on another.",
        )));
    }
    form = form.fields([
        Field::number("count", t("Number of servers"), 1).value(1).advanced(),
        Field::lines("user_data", t("User data"))
            .optional()
            .advanced()
            .hint(t("A cloud-init file or a shell script.")),
    ]);
    let (sources, start) = (options.sources.clone(), command::kodiak(cx, "launch"));
    Ok(form
        .computed_command(move |input| command::launch(start, &options, input))
        .run(async move |cx, input| pending::start(cx, read(&input, sources)?).await))
}

impl Options {
    async fn load(cx: &Context) -> Result<Options> {
        let cloud = cloud(cx, cx.project());
        let (mut images, catalogue, flavors, networks, keys, groups) = tokio::try_join!(
            IMAGES.all::<Image>(cx, &[("status", "active")]),
            cloud.catalogue().err_into::<Error>(),
            cloud.flavors().err_into::<Error>(),
            cloud.networks().err_into::<Error>(),
            KEYPAIRS.all::<Listed>(cx, &[]),
            SECURITY_GROUPS.all::<Named>(cx, &[]),
        )?;
        // Backups and other projects' images come last, so that they are not the default.
        let last: Vec<Image> =
            images.extract_if(.., |image| image.is_backup() || !cloud.trusts(image)).collect();
        let mut sources: Vec<Source> = images.into_iter().map(Source::from).collect();
        sources.extend(catalogue.into_iter().map(Source::from));
        let foreign = last.iter().filter(|it| !cloud.trusts(it)).map(|it| it.id.clone()).collect();
        sources.extend(last.into_iter().map(Source::from));
        Ok(Options { foreign, sources, flavors, networks, keys, groups })
    }

    fn image_fields(&self, wanted: &Id) -> Result<[Field; 2]> {
        let chosen = self.sources.iter().find(|source| wanted.0.is_empty() || source.id == wanted.0);
        if chosen.is_none() && !wanted.0.is_empty() {
            return Err(Error::not_found());
        }
        let fitting = |source: &Source| {
            source.flavor(&self.flavors).or(self.flavors.first()).map(|it| it.id.clone()).unwrap_or_default()
        };
        let images = self.sources.iter().map(|source| {
            let label = match &source.entry {
                Some(entry) => t("{} (catalogue)").with(&entry.title),
                None if self.foreign.contains(&source.id) => t("Another project's {}").with(&source.name),
                None => source.name.clone(),
            };
            Choice::new(&source.id, label).sets("flavorRef", fitting(source))
        });
        let flavors =
            self.flavors.iter().map(|it| flavors::choice(&it.id, &it.name, [it.vcpus, it.ram, it.disk]));
        Ok([
            Field::select("imageRef", t("Image"), images).value(chosen.map_or("", |source| &source.id)),
            Field::select("flavorRef", t("Flavor"), flavors).value(chosen.map(fitting).unwrap_or_default()),
        ])
    }

    fn key_fields(&self) -> [Field; 2] {
        let pasted = Field::lines("public_key", t("Public key"))
            .hint(t("Paste ~/.ssh/id_ed25519.pub. To create it, run ssh-keygen."));
        let pairs = self.keys.iter().map(|key| Choice::new(key.name(), key.name()));
        let pair = Field::select(
            "key_name",
            t("Key pair"),
            pairs.chain([Choice::new(NEW, t("Paste a public key"))]),
        );
        let pair = pair.optional().value(self.keys.first().map_or(NEW, Listed::name));
        [
            if self.keys.is_empty() { pair.advanced() } else { pair },
            pasted.optional().shown_if("key_name", NEW),
        ]
    }

    fn network_fields(&self) -> [Field; 3] {
        let label =
            |it: &kodiak_launch::Named| if it.name.is_empty() { it.id.clone() } else { it.name.clone() };
        let existing = self.networks.iter().map(|it| Choice::new(&it.id, label(it)));
        // It stays valid if another launch creates the network while this form is open.
        let automatic =
            if self.networks.is_empty() { t("A new network with a router") } else { t("Default network") };
        let network = Field::select("network", t("Network"), existing.chain([Choice::new(NEW, automatic)]))
            .optional()
            .value(self.networks.first().map_or(NEW, |it| &it.id));
        let default_group = self.groups.iter().find(|group| group.name == "default");
        [
            if self.networks.len() > 1 { network } else { network.advanced() },
            Field::check("ssh", t("Reachable by SSH"), true)
                .hint(t("Opens port 22 and assigns a floating IP. A network without a router gets one.")),
            Field::checks("groups", t("Security groups"), self.groups.iter().map(Choice::from).collect())
                .value(default_group.map_or("", |group| &group.id.0))
                .advanced(),
        ]
    }
}

fn key(input: &Input) -> Option<Key> {
    match (input.text("key_name"), input.text("public_key").trim()) {
        ("", _) | (NEW, "") => None,
        (NEW, text) => Some(Key::Public(text.to_owned())),
        (name, _) => Some(Key::Pair(name.to_owned())),
    }
}

fn read(input: &Input, sources: Vec<Source>) -> Result<Launch> {
    let source = sources.iter().find(|source| source.id == input.text("imageRef")).cloned();
    let mut launch = Launch::new(input.text("name"), source.ok_or_else(Error::not_found)?);
    launch.flavor = Some(input.text("flavorRef").to_owned());
    launch.key = key(input);
    launch.network = match input.text("network") {
        "" => NetworkChoice::None,
        NEW => NetworkChoice::Default,
        id => NetworkChoice::Named(id.to_owned()),
    };
    launch.security_groups = input.list("groups").into_iter().map(str::to_owned).collect();
    launch.ssh = input.is_checked("ssh");
    launch.highly_available = input.is_checked("ha");
    launch.count = input.number("count").map_or(1, i64::unsigned_abs);
    launch.user_data = input.text("user_data").into();
    // Other images, such as snapshots, may have a key or a password of their own.
    let mut imported = sources.iter().filter_map(|source| source.entry.as_ref()?.image.as_ref());
    let needs_key = launch.source.entry.is_some() || imported.any(|image| image.id == launch.source.id);
    if launch.ssh && needs_key && launch.key.is_none() && launch.user_data.is_empty() {
        return Err(Error::invalid(t(
            "This image has no password. Choose a key pair or paste a public key.",
        )));
    }
    Ok(launch)
}
