//! The form that launches a server. `kodiak_launch` has the steps, which `kodiak launch` shares.

pub mod command;
mod connect;
pub mod pending;
mod restore;
mod transport;

use std::sync::Arc;

use connect::allow_ssh;
pub use connect::{connect_card, server_command};
use futures_util::TryFutureExt;
use kodiak_launch::{Flavor, Image, Key, Launch, NetworkChoice, RootDisk, Size, Source, Volume};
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

/// Whether root disks can be in the object store.
enum Store {
    Absent,
    Optional,
    Default,
    /// The volume service has failed or refused. A local root disk does not need it.
    Unavailable,
}

/// What the form offers.
struct Options {
    /// Whether the preselected image is a backup that lacks the settings of its server.
    is_plain_backup: bool,
    /// The ids of other projects' images that are not public.
    foreign: Vec<String>,
    /// The ids of servers' snapshots.
    snapshots: Vec<String>,
    sources: Vec<Source>,
    volumes: Vec<Volume>,
    store: Store,
    flavors: Vec<Flavor>,
    networks: Vec<kodiak_launch::Named>,
    default_network: Option<kodiak_launch::Named>,
    keys: Vec<Listed>,
    groups: Vec<Named>,
}

/// `image` is the id of an image, or the name of a catalogue entry, to preselect.
pub async fn form(cx: &Context, image: &Id) -> Result<Form> {
    if !image.0.is_empty()
        && let Some(form) = restore::form(cx, image).await?
    {
        return Ok(form);
    }
    let options = Options::load(cx, image).await?;
    let chosen = match image.0.as_str() {
        "" => options.default_source().cloned(),
        id => options.sources.iter().find(|source| source.id == id).cloned(),
    };
    if chosen.is_none() && !image.0.is_empty() {
        return Err(Error::not_found());
    }
    Ok(launch_form(cx, options, chosen.as_ref()))
}

/// The same form, with a bootable volume preselected.
pub async fn volume_form(cx: &Context, volume: &Id) -> Result<Form> {
    let options = Options::load(cx, &Id::default()).await?;
    let chosen = Source::from(options.volume(&volume.0).ok_or_else(Error::not_found)?);
    Ok(launch_form(cx, options, Some(&chosen)))
}

fn launch_form(cx: &Context, options: Options, chosen: Option<&Source>) -> Form {
    let mut form = Form::new(t("Launch server")).done(t("Launching {}"));
    if chosen.is_none() && options.sources.is_empty() {
        form = form.note(t("There is no image to start from. Upload one on the Images page first."));
    } else if options.is_plain_backup {
        form = form.note(t(
            "This backup restores only the disks. Set high availability and the backup schedule again.",
        ));
    }
    form = form.field(Field::name().trimmed()).fields(options.source_fields(chosen));
    form = form.fields(options.size_fields(chosen));
    form = form.fields(options.key_fields());
    if cx.has(Neutron) {
        form = form.fields(options.network_fields());
    }
    if cx.has(Cinder) {
        form = form.field(Field::check("ha", t("Highly available"), false).hint(t(
            "Keeps the disk in the object store. The server restarts if it crashes or its host fails.",
        )));
    }
    form = form.fields(options.root_disk_field()).fields([
        Field::check("uefi", t("Boot with UEFI"), false)
            .hint(t("Otherwise the server uses BIOS, unless its image asks for UEFI."))
            .advanced(),
        Field::number("count", t("Number of servers"), 1).value(1).advanced().shown_if("from_volume", ""),
        Field::lines("user_data", t("User data"))
            .optional()
            .advanced()
            .hint(t("A cloud-init file or a shell script.")),
    ]);

    let start = command::kodiak(cx, "launch");
    let options = Arc::new(options);
    let for_command = options.clone();
    form.computed_command(move |input| command::launch(start, &for_command, input))
        .run(async move |cx, input| pending::start(cx, read(&input, &options)?).await)
}

impl Options {
    async fn load(cx: &Context, wanted: &Id) -> Result<Options> {
        let cloud = cloud(cx, cx.project());
        let (mut images, catalogue, flavors, networks, keys, groups) = tokio::try_join!(
            IMAGES.all::<Image>(cx, &[("status", "active")]),
            cloud.catalogue().err_into::<Error>(),
            cloud.flavors().err_into::<Error>(),
            cloud.networks().err_into::<Error>(),
            KEYPAIRS.all::<Listed>(cx, &[]),
            SECURITY_GROUPS.all::<Named>(cx, &[]),
        )?;
        let found = tokio::try_join!(cloud.bootable_volumes(), cloud.store_type(), cloud.stores_root_disks());
        let (volumes, store) = match found {
            Ok((volumes, _, true)) => (volumes, Store::Default),
            Ok((volumes, Some(_), false)) => (volumes, Store::Optional),
            Ok((volumes, None, false)) => (volumes, Store::Absent),
            Err(_) => (Vec::new(), Store::Unavailable),
        };

        // This form's defaults would replace the settings in a backup, so backups have a form of their own.
        images.retain(|image| !image.is_backup() || image.id == wanted.0);
        let is_plain_backup = images.iter().any(Image::is_backup);
        let ids = |has: &dyn Fn(&Image) -> bool| {
            images.iter().filter(|it| has(it)).map(|it| it.id.clone()).collect()
        };
        let foreign = ids(&|image| !cloud.trusts(image));
        let snapshots = ids(&Image::is_snapshot);
        // Snapshots and other projects' images come last, so that they are not the default.
        let mut last: Vec<Image> =
            images.extract_if(.., |it| it.is_snapshot() || !cloud.trusts(it)).collect();
        last.sort_by_key(Image::is_snapshot);
        let mut sources: Vec<Source> = images.into_iter().map(Source::from).collect();
        sources.extend(catalogue.into_iter().map(Source::from));
        sources.extend(last.into_iter().map(Source::from));
        Ok(Options {
            is_plain_backup,
            foreign,
            snapshots,
            sources,
            volumes,
            store,
            flavors,
            networks,
            default_network: cloud.default_network().await?,
            keys,
            groups,
        })
    }

    fn volume(&self, id: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// A snapshot is never the default: its copy would have another server's data, host keys and passwords.
    fn default_source(&self) -> Option<&Source> {
        self.sources.iter().find(|source| !self.snapshots.contains(&source.id))
    }

    /// Makes the size follow the image or volume.
    fn with_size(&self, choice: Choice, source: &Source) -> Choice {
        let Size { vcpus, memory_mib, disk_gib, .. } = source.usual_size(&self.flavors);
        choice.sets("cpus", digits(vcpus)).sets("memory", digits(memory_mib)).sets("disk", digits(disk_gib))
    }

    fn size_fields(&self, chosen: Option<&Source>) -> [Field; 4] {
        let size = chosen.map(|source| source.usual_size(&self.flavors)).unwrap_or_default();
        let number =
            |name, label, value| Field::number(name, label, 1).value(digits(value)).shown_if("flavorRef", "");
        let flavors =
            self.flavors.iter().map(|it| flavors::choice(&it.id, &it.name, [it.vcpus, it.ram, it.disk]));
        [
            number("cpus", t("vCPUs"), size.vcpus),
            number("memory", t("Memory (MiB)"), size.memory_mib),
            number("disk", t("Disk (GiB)"), size.disk_gib).optional().shown_if("from_volume", ""),
            Field::select("flavorRef", t("Flavor"), flavors)
                .hint(t("Replaces the vCPUs, the memory and the disk size."))
                .optional()
                .advanced(),
        ]
    }

    /// The image or volume to boot.
    fn source_fields(&self, chosen: Option<&Source>) -> Vec<Field> {
        let images = self.sources.iter().map(|source| {
            let label = match &source.entry {
                Some(entry) => t("{} (catalogue)").with(&entry.title),
                None if self.foreign.contains(&source.id) => t("Another project's {}").with(&source.name),
                None if self.snapshots.contains(&source.id) => t("{} (snapshot)").with(&source.name),
                None => source.name.clone(),
            };
            self.with_size(Choice::new(&source.id, label), source)
        });
        // A browser would select the first snapshot.
        let has_only_snapshots = self.default_source().is_none() && !self.sources.is_empty();
        let images = has_only_snapshots.then(|| Choice::new("", "–")).into_iter().chain(images);
        let volumes =
            self.volumes.iter().map(|it| self.with_size(Choice::new(&it.id, it.label()), &it.into()));

        let id = chosen.map_or("", |source| &source.id);
        let mut fields = Vec::new();
        if !self.volumes.is_empty() {
            fields.extend([
                Field::check("from_volume", t("Boot an existing volume"), self.volume(id).is_some()),
                Field::select("volume", t("Volume"), volumes)
                    .value(id)
                    .hint(t("Deleting the server keeps this volume."))
                    .shown_if("from_volume", "true"),
            ]);
        }
        fields.push(Field::select("imageRef", t("Image"), images).value(id).shown_if("from_volume", ""));
        fields
    }

    fn root_disk_field(&self) -> Option<Field> {
        let local = Choice::new("local", t("Host's disk"));
        let automatic = match self.store {
            Store::Absent => return None,
            Store::Optional => t("Automatic (host's disk if the image allows it)"),
            Store::Default => t("Automatic (object store if the image allows it)"),
            Store::Unavailable => {
                let hint = t("The volume service is unavailable, so the disk cannot be in the object store.");
                return Some(Field::select("root_disk", t("Root disk"), [local]).hint(hint));
            }
        };
        let choices = [Choice::new("auto", automatic), Choice::new("store", t("Object store")), local];
        let field =
            Field::select("root_disk", t("Root disk"), choices).hint(t("A host's disk has no redundancy."));
        Some(field.shown_if("from_volume", "").shown_if("ha", ""))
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

    fn has_other_networks(&self) -> bool {
        self.networks.len() > usize::from(self.default_network.is_some())
    }

    fn network_fields(&self) -> [Field; 3] {
        let label =
            |it: &kodiak_launch::Named| if it.name.is_empty() { it.id.clone() } else { it.name.clone() };
        let existing = self.networks.iter().map(|it| Choice::new(&it.id, label(it)));
        // It stays valid if another launch creates the network while this form is open.
        let automatic = if self.default_network.is_none() {
            t("A new network with a router")
        } else {
            t("Default network")
        };
        let network = Field::select("network", t("Network"), existing.chain([Choice::new(NEW, automatic)]))
            .optional()
            .value(self.default_network.as_ref().map_or(NEW, |it| &it.id));
        let default_group = self.groups.iter().find(|group| group.name == "default");
        [
            if self.has_other_networks() { network } else { network.advanced() },
            Field::check("ssh", t("Reachable by SSH"), true)
                .hint(t("Opens port 22 and assigns a floating IP. A network without a router gets one.")),
            Field::checks("groups", t("Security groups"), self.groups.iter().map(Choice::from).collect())
                .value(default_group.map_or("", |group| &group.id.0))
                .advanced(),
        ]
    }
}

fn digits(number: Option<u64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

fn key(input: &Input) -> Option<Key> {
    match (input.text("key_name"), input.text("public_key").trim()) {
        ("", _) | (NEW, "") => None,
        (NEW, text) => Some(Key::Public(text.to_owned())),
        (name, _) => Some(Key::Pair(name.to_owned())),
    }
}

fn read(input: &Input, options: &Options) -> Result<Launch> {
    let sources = &options.sources;
    let mut launch = match options.volume(input.text("volume")) {
        Some(volume) => Launch::from_volume(input.text("name"), volume),
        None => {
            let source = sources.iter().find(|source| source.id == input.text("imageRef")).cloned();
            Launch::new(input.text("name"), source.ok_or_else(Error::not_found)?)
        }
    };
    launch.root_disk = match input.text("root_disk") {
        "store" => RootDisk::Store,
        "local" => RootDisk::Local,
        _ => RootDisk::Default,
    };
    launch.uefi = input.is_checked("uefi");
    launch.flavor = Some(input.text("flavorRef").to_owned()).filter(|id| !id.is_empty());
    launch.size.vcpus = input.number("cpus").map(i64::unsigned_abs);
    launch.size.memory_mib = input.number("memory").map(i64::unsigned_abs);
    launch.size.disk_gib = input.number("disk").map(i64::unsigned_abs);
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
