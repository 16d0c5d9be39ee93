//! Flavors.

use serde::Deserialize;

use crate::api::Named;
use crate::api::Service::Nova;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::ui::{Choice, Field, Form, count, gibibytes, mebibytes};

pub static FLAVORS: Kind = Kind {
    slug: "flavors",
    title: t("Flavors"),
    icon: "flavor",
    empty: t("A flavor sets the size of a server. Users need at least one to launch servers."),
    service: Nova,
    path: "/flavors",
    list_suffix: "/detail",
    one: "flavor",
    many: "flavors",
    view: view::<Flavor>,
    create: &[action!(create, t("Create flavor"))],
    delete: Some("openstack flavor delete {id}"),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Flavor {
    #[serde(flatten)]
    pub named: Named,
    vcpus: u64,
    ram: u64,
    disk: u64,
    description: Option<String>,
}

impl Flavor {
    /// Smallest first.
    pub fn sorted(mut flavors: Vec<Flavor>) -> Vec<Flavor> {
        flavors.sort_by_key(|flavor| (flavor.ram, flavor.vcpus, flavor.disk));
        flavors
    }

    pub fn choice(&self) -> Choice {
        choice(&self.named.id.0, &self.named.name, [self.vcpus, self.ram, self.disk])
    }
}

pub fn choice(id: &str, name: &str, [vcpus, ram, disk]: [u64; 3]) -> Choice {
    let disk = t("{} disk").with(gibibytes(disk));
    Choice::new(id, format!("{name} · {vcpus} vCPU · {} RAM · {disk}", mebibytes(ram))).named(name)
}

impl From<Flavor> for View {
    fn from(flavor: Flavor) -> View {
        View::new(flavor.named)
            .column(t("vCPUs"), count(flavor.vcpus))
            .column(t("Memory"), mebibytes(flavor.ram))
            .column(t("Disk"), gibibytes(flavor.disk))
            .fact(t("Description"), flavor.description)
    }
}

async fn create(_: Context) -> Result<Form> {
    Ok(Form::new(t("Create flavor"))
        .fields([
            Field::name(),
            Field::number("vcpus", t("vCPUs"), 1).value(1),
            Field::number("ram", t("Memory (MiB)"), 1).value(1024),
            Field::number("disk", t("Disk (GiB)"), 0).value(10),
        ])
        .command("openstack flavor create --vcpus {vcpus} --ram {ram} --disk {disk} {name}")
        .send(Nova.post("/flavors"), "flavor"))
}
