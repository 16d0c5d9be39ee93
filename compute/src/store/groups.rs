//! Server groups and their members.

use kodiak_service::db::{Connection, Record, Select, Write, execute, rows};
use kodiak_service::{Error, Result, values};

use crate::model::GroupId;
use crate::model::guest::ServerId;
use crate::model::project::ServerGroup;

pub struct Member {
    pub server: ServerId,
    pub host: Option<String>,
    /// The second host of a member that is moving.
    pub other_host: Option<String>,
}

/// The oldest groups of one project, or of all, that follow the group `marker`.
pub async fn list(
    db: &mut Connection,
    project: Option<&str>,
    marker: Option<&str>,
    limit: i64,
) -> Result<Vec<ServerGroup>> {
    let mut select =
        project.map_or_else(Select::<ServerGroup>::new, |project| Select::new().equal("project_id", project));
    if let Some(marker) = marker {
        let last = select.clone().equal("id", marker).first(db).await?;
        let last = last.ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))?;
        let after = values![last.created_at, last.created_at, last.id];
        select = select.and("created_at >= ? AND (created_at > ? OR id > ?)", after);
    }
    Ok(select.order("created_at, id".into()).limit(limit).all(db).await?)
}

pub async fn members(db: &mut Connection, group: &GroupId) -> Result<Vec<Member>> {
    let sql =
        "SELECT id, host, other_host FROM compute_servers WHERE group_id = $1 AND deleted = 0 ORDER BY id";
    let rows = rows(db, sql, values![group]).await?;
    rows.iter()
        .map(|row| {
            Ok(Member { server: row.get("id")?, host: row.get("host")?, other_host: row.get("other_host")? })
        })
        .collect()
}

/// Its members stay where they are.
pub async fn delete(db: &mut Write, group: &GroupId) -> Result<()> {
    execute(db, "UPDATE compute_servers SET group_id = NULL WHERE group_id = $1", values![group]).await?;
    ServerGroup::delete(db, group).await?;
    Ok(())
}
