//! What quotas count, with Neutron's default limits.

use kodiak_service::db::{Connection, execute, rows};
use kodiak_service::quota::{self, Quotas, Resource, UNLIMITED};
use kodiak_service::{Result, values};

macro_rules! counted {
    ($name:literal, $limit:expr) => {
        Resource {
            name: $name,
            limit: $limit,
            used: concat!(
                "SELECT used FROM network_usage WHERE project_id = $1 AND resource = '",
                $name,
                "'"
            ),
        }
    };
}

pub const QUOTAS: Quotas = Quotas {
    service: "network",
    resources: &[
        counted!("network", 100),
        counted!("subnet", 100),
        counted!("subnetpool", UNLIMITED),
        counted!("port", 500),
        counted!("router", 10),
        counted!("floatingip", 50),
        counted!("security_group", 10),
        counted!("security_group_rule", 100),
    ],
    kinds: None,
    refusal: quota::neutron,
};

/// Adds to a project's usage, in the transaction that inserts or deletes the resource.
pub(super) async fn count(db: &mut Connection, project: &str, resource: &str, change: i64) -> Result<()> {
    let sql = "INSERT INTO network_usage (project_id, resource, used) VALUES ($1, $2, $3)
        ON CONFLICT (project_id, resource) DO UPDATE SET used = network_usage.used + excluded.used";
    execute(db, sql, values![project, resource, change]).await?;
    Ok(())
}

/// The projects that have limits of their own.
pub async fn projects_with_quotas(db: &mut Connection) -> Result<Vec<String>> {
    let sql =
        "SELECT DISTINCT project_id FROM quotas WHERE service = $1 AND project_id <> '' ORDER BY project_id";
    let found = rows(db, sql, values![QUOTAS.service]).await?;
    Ok(found.iter().map(|row| row.get("project_id")).collect::<Result<_, _>>()?)
}
