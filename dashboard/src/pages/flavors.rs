//! Flavors and hypervisors.

use serde::Deserialize;

use super::hosts::{self, drain, enable};
use crate::api::Service::Nova;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, view};
use crate::ui::{Badge, Cell, Choice, Field, Form, Meter, Tone, count, gibibytes, mebibytes};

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

pub static HYPERVISORS: Kind = Kind {
    slug: "hypervisors",
    title: t("Hypervisors"),
    icon: "server",
    empty: t("No hypervisor has registered. Run kodiak doctor to see what is missing."),
    service: Nova,
    path: "/os-hypervisors",
    list_suffix: "/detail",
    one: "hypervisor",
    many: "hypervisors",
    // Later microversions omit the usage.
    microversion: Some("compute 2.87"),
    view: view::<Hypervisor>,
    actions: &[action!(drain, t("Drain")), action!(enable, t("Enable"))],
    prominent: &["drain", "enable"],
    related: Some(handler!(hosts::related)),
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

#[derive(Default, Deserialize)]
#[serde(default)]
struct Hypervisor {
    id: Id,
    hypervisor_hostname: String,
    hypervisor_type: String,
    state: String,
    status: String,
    running_vms: u64,
    vcpus: i64,
    vcpus_used: u64,
    memory_mb: i64,
    memory_mb_used: u64,
    local_gb: i64,
    local_gb_used: u64,
}

impl From<Hypervisor> for View {
    fn from(host: Hypervisor) -> View {
        let state = match (host.state.as_str(), host.status.as_str()) {
            ("down", _) => Badge::new(t("Down"), Tone::Bad),
            (_, "disabled") => Badge::of("disabled"),
            (state, _) => Badge::of(state),
        };
        View::new(Named { id: host.id, name: host.hypervisor_hostname })
            .column(t("Status"), Cell::Badge(state))
            .column(t("Servers"), count(host.running_vms))
            .column(t("vCPUs"), Cell::Meter(Meter::new(t("vCPUs"), host.vcpus_used, host.vcpus, count)))
            .column(
                t("Memory"),
                Cell::Meter(Meter::new(t("Memory"), host.memory_mb_used, host.memory_mb, mebibytes)),
            )
            .column(
                t("Disk"),
                Cell::Meter(Meter::new(t("Disk"), host.local_gb_used, host.local_gb, gibibytes)),
            )
            .fact(t("Type"), host.hypervisor_type)
            .only_if(host.state == "up", &["drain"])
            .only_if(host.status == "disabled", &["enable"])
    }
}
