//! Keystone's unified limits as quotas.
//!
//! Services read them from identity's tables in the transaction that checks a quota, so a change applies at once on
//! every node. With an external Keystone the database has no such tables, and there are no unified limits.

use super::UNLIMITED;
use crate::db::{Connection, row, rows};
use crate::error::{Error, Result};
use crate::values;

/// The region under which the services are registered in the catalog.
pub const REGION: &str = "RegionOne";

/// The resource names that unified limits use for one service.
struct Names {
    service: &'static str,
    /// Names that are the same as the quota's.
    plain: &'static [&'static str],
    /// The unified name, and the quota's name.
    renamed: &'static [(&'static str, &'static str)],
    /// Prefixes that are followed by the name of a volume type.
    typed: &'static [&'static str],
}

const NAMES: &[Names] = &[
    Names {
        service: "image",
        plain: &["image_size_total", "image_stage_total", "image_count_total", "image_count_uploading"],
        renamed: &[],
        typed: &[],
    },
    Names {
        service: "volume",
        plain: &[
            "volumes",
            "snapshots",
            "gigabytes",
            "per_volume_gigabytes",
            "backups",
            "backup_gigabytes",
            "groups",
        ],
        renamed: &[],
        typed: &["volumes_", "snapshots_", "gigabytes_"],
    },
    Names {
        service: "compute",
        plain: &["server_groups", "server_group_members"],
        renamed: &[
            ("servers", "instances"),
            ("class:VCPU", "cores"),
            ("class:MEMORY_MB", "ram"),
            ("server_key_pairs", "key_pairs"),
            ("server_metadata_items", "metadata_items"),
            ("server_injected_files", "injected_files"),
            ("server_injected_file_content_bytes", "injected_file_content_bytes"),
            ("server_injected_file_path_bytes", "injected_file_path_bytes"),
        ],
        typed: &[],
    },
    Names {
        service: "network",
        plain: &[
            "network",
            "subnet",
            "subnetpool",
            "port",
            "router",
            "floatingip",
            "security_group",
            "security_group_rule",
        ],
        renamed: &[],
        typed: &[],
    },
];

impl Names {
    fn of(kind: &str) -> Option<&'static Names> {
        NAMES.iter().find(|names| names.service == service_of(kind))
    }

    fn fixed(&self) -> impl Iterator<Item = &'static str> {
        self.renamed.iter().map(|(unified, _)| *unified).chain(self.plain.iter().copied())
    }
}

/// The service whose quotas belong to a service type of the catalog.
pub(super) fn service_of(kind: &str) -> &str {
    match kind {
        "block-storage" | "block-store" | "volumev3" => "volume",
        kind => kind,
    }
}

/// The name of the quota that a unified limit sets.
pub(super) fn quota_name<'a>(kind: &str, resource: &'a str) -> &'a str {
    let renamed = Names::of(kind).map_or(&[][..], |names| names.renamed);
    renamed.iter().find(|(unified, _)| *unified == resource).map_or(resource, |(_, quota)| *quota)
}

async fn has_tables(db: &mut Connection, service: &str) -> Result<bool> {
    let sql = "SELECT version FROM migrations WHERE service = $1 LIMIT 1";
    Ok(row(db, sql, values![service]).await?.is_some())
}

/// Whether a service of this catalog type keeps its state in this database, and so enforces its unified limits.
pub async fn is_enforced(db: &mut Connection, kind: &str) -> Result<bool> {
    match Names::of(kind) {
        Some(names) => has_tables(db, names.service).await,
        None => Ok(false),
    }
}

/// Whether limits of this region apply here. If the operator has moved every endpoint out of [`REGION`], all do.
pub async fn is_local(db: &mut Connection, region: Option<&str>) -> Result<bool> {
    if region.is_none_or(|region| region == REGION) {
        return Ok(true);
    }
    let sql = "SELECT id FROM endpoints WHERE region_id = $1 LIMIT 1";
    Ok(row(db, sql, values![REGION]).await?.is_none())
}

/// Refuses a resource name that the service does not count. Requires [`is_enforced`].
pub async fn check_resource(db: &mut Connection, kind: &str, resource: &str) -> Result<()> {
    let Some(names) = Names::of(kind) else { return Ok(()) };
    if names.fixed().any(|name| name == resource) {
        return Ok(());
    }
    if let Some(name) = names.typed.iter().find_map(|prefix| resource.strip_prefix(*prefix)) {
        let found = row(db, "SELECT id FROM volume_types WHERE name = $1", values![name]).await?;
        let missing = || {
            Error::invalid(format!("Invalid resource_name '{resource}': there is no volume type '{name}'."))
        };
        return found.map(drop).ok_or_else(missing);
    }
    let typed = names.typed.iter().map(|prefix| format!("{prefix}TYPE"));
    let known: Vec<String> = names.fixed().map(str::to_owned).chain(typed).collect();
    Err(Error::invalid(format!(
        "Invalid resource_name '{resource}': the {} service cannot enforce it. Use one of: {}.",
        names.service,
        known.join(", ")
    )))
}

/// A project's limit or a registered limit that applies to this cloud.
pub(super) struct Limit {
    pub id: String,
    /// The name of the quota that it sets.
    pub quota: String,
    pub amount: i64,
    /// It is a registered limit.
    pub is_default: bool,
    is_regional: bool,
}

/// The limits of a project and the registered limits. Among those for one quota, a regional limit comes before one
/// without a region, and a lower limit before a higher one.
pub(super) async fn load(db: &mut Connection, service: &str, project: &str) -> Result<Vec<Limit>> {
    // This migration of identity creates the tables.
    let sql = "SELECT version FROM migrations WHERE service = 'identity' AND version = 40";
    if row(db, sql, values![]).await?.is_none() {
        return Ok(Vec::new());
    }
    let sql = "SELECT limits.id AS id, kind, region_id, resource_name, resource_limit AS amount,
            CAST(0 AS BIGINT) AS is_default
        FROM limits JOIN services ON services.id = service_id WHERE project_id = $1
        UNION ALL SELECT registered_limits.id, kind, region_id, resource_name, default_limit, CAST(1 AS BIGINT)
        FROM registered_limits JOIN services ON services.id = service_id";
    let mut limits = Vec::new();
    for found in rows(db, sql, values![project]).await? {
        let kind: String = found.get("kind")?;
        let region: Option<String> = found.get("region_id")?;
        if service_of(&kind) != service || !is_local(db, region.as_deref()).await? {
            continue;
        }
        let resource: String = found.get("resource_name")?;
        let is_default: i64 = found.get("is_default")?;
        limits.push(Limit {
            id: found.get("id")?,
            quota: quota_name(service, &resource).to_owned(),
            amount: found.get("amount")?,
            is_default: is_default != 0,
            is_regional: region.is_some(),
        });
    }
    limits.sort_by_key(|limit| (!limit.is_regional, limit.amount == UNLIMITED, limit.amount));
    Ok(limits)
}

impl Limit {
    /// The error for a quota that this limit would override.
    pub fn overrides(&self) -> Error {
        let Limit { id, quota, amount, .. } = self;
        let (kind, option) =
            if self.is_default { ("registered limit", "default-limit") } else { ("limit", "resource-limit") };
        Error::invalid(format!(
            "The quota for {quota} is set to {amount} by the identity service's {kind} {id}. Change it with \
             `openstack {kind} set --{option} VALUE {id}`, or delete that limit."
        ))
    }
}
