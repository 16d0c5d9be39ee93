//! What quotas count, with Neutron's default limits.

use kodiak_service::db::{Connection, rows};
use kodiak_service::quota::{self, Quotas, Resource, UNLIMITED};
use kodiak_service::{Result, values};

macro_rules! rows_of {
    ($name:literal, $table:literal, $limit:expr) => {
        Resource {
            name: $name,
            limit: $limit,
            used: concat!("SELECT COUNT(*) AS used FROM ", $table, " WHERE project_id = $1"),
        }
    };
}

pub const QUOTAS: Quotas = Quotas {
    service: "network",
    resources: &[
        rows_of!("network", "networks", 100),
        rows_of!("subnet", "network_subnets", 100),
        rows_of!("subnetpool", "network_subnet_pools", UNLIMITED),
        rows_of!("port", "network_ports", 500),
        rows_of!("router", "network_routers", 10),
        rows_of!("floatingip", "network_floating_ips", 50),
        rows_of!("security_group", "network_security_groups", 10),
        rows_of!("security_group_rule", "network_security_rules", 100),
    ],
    kinds: None,
    refusal: quota::neutron,
};

/// The projects that have limits of their own.
pub async fn projects_with_quotas(db: &mut Connection) -> Result<Vec<String>> {
    let sql =
        "SELECT DISTINCT project_id FROM quotas WHERE service = $1 AND project_id <> '' ORDER BY project_id";
    let found = rows(db, sql, values![QUOTAS.service]).await?;
    Ok(found.iter().map(|row| row.get("project_id")).collect::<Result<_, _>>()?)
}
