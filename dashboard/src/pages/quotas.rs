//! A project's quotas in each service.

use std::collections::HashMap;

use serde_json::Value;

use super::projects::PROJECTS;
use crate::api::{Call, Named, Service, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::{Text, t};
use crate::ui::{Cell, Choice, Facts, Field, Form, Html, bytes, count, gibibytes, mebibytes};

/// The Swift account header with the limit on stored bytes.
const BYTES_QUOTA: &str = "x-account-quota-bytes";
const LEGACY_BYTES_QUOTA: &str = "x-account-meta-quota-bytes";
const UNITS: [(i64, &str); 4] = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1, "B")];

/// The header that holds an account's quota of bytes. Swift has an older one too.
pub fn bytes_quota(headers: &http::HeaderMap) -> &'static str {
    if headers.contains_key(BYTES_QUOTA) { BYTES_QUOTA } else { LEGACY_BYTES_QUOTA }
}

/// The quotas of one service.
struct QuotaSet {
    service: Service,
    title: Text,
    path: &'static str,
    key: &'static str,
    quotas: &'static [(&'static str, Text)],
    command: &'static str,
}

static SETS: [QuotaSet; 4] = [
    QuotaSet {
        service: Service::Nova,
        title: t("Compute"),
        path: "/os-quota-sets",
        key: "quota_set",
        quotas: &[("instances", t("Servers")), ("cores", t("vCPUs")), ("ram", t("Memory (MiB)"))],
        command: "openstack quota set --instances {instances} --cores {cores} --ram {ram} {id}",
    },
    QuotaSet {
        service: Service::Cinder,
        title: t("Volumes"),
        path: "/os-quota-sets",
        key: "quota_set",
        quotas: &[
            ("volumes", t("Volumes")),
            ("gigabytes", t("Size (GiB)")),
            ("snapshots", t("Snapshots")),
            ("backups", t("Backups")),
        ],
        command: "openstack quota set --volumes {volumes} --gigabytes {gigabytes} --snapshots {snapshots} --backups {backups} {id}",
    },
    QuotaSet {
        service: Service::Neutron,
        title: t("Network"),
        path: "/quotas",
        key: "quota",
        quotas: &[
            ("network", t("Networks")),
            ("router", t("Routers")),
            ("floatingip", t("Floating IPs")),
            ("security_group", t("Security groups")),
        ],
        command: "openstack quota set --networks {network} --routers {router} --floating-ips {floatingip} \
                  --secgroups {security_group} {id}",
    },
    QuotaSet {
        service: Service::Swift,
        title: t("Objects"),
        path: "",
        key: "",
        quotas: &[("bytes", t("Size"))],
        command: "swift --os-storage-url {url} post --meta quota-bytes:{bytes*unit}",
    },
];

impl QuotaSet {
    fn call(&self, cx: &Context, method: http::Method) -> Call {
        match self.service {
            // The catalog knows the own project's account, which need not be named after the project.
            Service::Swift if cx.id() == *cx.project() => Service::Swift.call(method, ""),
            Service::Swift => Service::SwiftRoot.call(method, format!("/AUTH_{}", cx.id())),
            service => service.call(method, format!("{}/{}", self.path, cx.id())),
        }
    }

    /// The limits in the order of `quotas`. -1 means none.
    async fn limits(&self, cx: &Context) -> Result<Vec<i64>> {
        if self.service == Service::Swift {
            let account = optional(cx.send(self.call(cx, http::Method::HEAD)).await)?;
            return Ok(vec![
                account
                    .and_then(|it| header(it.headers(), bytes_quota(it.headers())).parse().ok())
                    .unwrap_or(-1),
            ]);
        }
        let limits: HashMap<String, Value> = cx.fetch(self.call(cx, http::Method::GET), self.key).await?;
        Ok(self
            .quotas
            .iter()
            .map(|(name, _)| limits.get(*name).and_then(Value::as_i64).unwrap_or(-1))
            .collect())
    }
}

/// A size is shown with its unit, so its label needs none.
fn fact(name: &str, label: Text, limit: i64) -> (Text, Cell) {
    let (label, format): (Text, fn(u64) -> String) = match name {
        "ram" => (t("Memory"), mebibytes),
        "gigabytes" => (t("Size"), gibibytes),
        "bytes" => (label, bytes),
        _ => (label, count),
    };
    (label, u64::try_from(limit).map_or(t("Unlimited").into(), format).into())
}

/// A size in the largest unit that expresses it exactly, so that saving the form unchanged keeps it.
fn size_fields(limit: i64) -> [Field; 2] {
    let exact = UNITS.iter().map(|(unit, _)| *unit).find(|unit| limit > 0 && limit % unit == 0);
    let unit = exact.unwrap_or(1 << 30);
    let size = Field::number("bytes", t("Size"), 0).optional();
    let units = UNITS.map(|(unit, label)| Choice::new(unit.to_string(), label));
    [
        if limit < 0 { size } else { size.value(limit / unit) },
        Field::select("unit", t("Unit"), units).value(unit),
    ]
}

pub async fn tab(cx: Context) -> Result<Vec<Html>> {
    let mut tables = Vec::new();
    for index in (0..SETS.len()).filter(|index| cx.has(SETS[*index].service)).collect::<Vec<_>>() {
        let set = &SETS[index];
        let limits = set.limits(&cx).await?;
        let edit = PROJECTS.button("quotas", &[("id", cx.param("id")), ("set", &index.to_string())]);
        let facts = set.quotas.iter().zip(limits).map(|((name, label), limit)| fact(name, *label, limit));
        tables.push(Html::of(&Facts::new(set.title, facts).section(cx.session.is_admin.then_some(edit))));
    }
    Ok(tables)
}

pub async fn quotas(cx: Context) -> Result<Form> {
    let set =
        cx.param("set").parse().ok().and_then(|index: usize| SETS.get(index)).ok_or_else(Error::not_found)?;
    let (project, limits) = tokio::try_join!(PROJECTS.get::<Named>(&cx), set.limits(&cx))?;
    let form = Form::edit(t("Quotas"), project.label()).command(set.command);
    if set.service != Service::Swift {
        let fields = set.quotas.iter().zip(limits);
        let form =
            form.fields(fields.map(|((name, label), limit)| Field::number(name, *label, -1).value(limit)));
        return Ok(form.note(t("-1 means no limit.")).send(set.call(&cx, http::Method::PUT), set.key));
    }
    let form = form.fields(limits.into_iter().flat_map(size_fields));
    let form = form.note(t("Leave it empty for no limit."));
    let call = set.call(&cx, http::Method::POST);
    let url = match project.id == *cx.project() {
        true => cx.public_url(Service::Swift).to_owned(),
        false => format!("{}/AUTH_{}", cx.public_url(Service::SwiftRoot), project.id),
    };
    Ok(form.bind("url", &url).request(|input| {
        let unit: i64 = input.text("unit").parse().unwrap_or(1);
        let limit = input.number("bytes").map(|size| size.saturating_mul(unit).to_string());
        call.header(LEGACY_BYTES_QUOTA, limit.unwrap_or_default())
    }))
}
