//! What the netconf driver has created on each switch. It removes nothing else.

use std::collections::BTreeSet;

use kodiak_service::db::{Connection, execute, rows};
use kodiak_service::{Result, values};

/// A VLAN, or its entry in the list of a trunk.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    pub vlan: i64,
    pub trunk: Option<String>,
}

pub async fn entries(db: &mut Connection, switch: &str) -> Result<BTreeSet<Entry>> {
    let sql = "SELECT vlan, trunk FROM network_switch_entries WHERE switch = $1";
    let mut entries = BTreeSet::new();
    for row in rows(db, sql, values![switch]).await? {
        let trunk: String = row.get("trunk")?;
        entries.insert(Entry { vlan: row.get("vlan")?, trunk: Some(trunk).filter(|name| !name.is_empty()) });
    }
    Ok(entries)
}

pub async fn set_recorded(db: &mut Connection, switch: &str, entry: &Entry, is_recorded: bool) -> Result<()> {
    let sql = match is_recorded {
        true => {
            "INSERT INTO network_switch_entries (switch, vlan, trunk) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
        }
        false => "DELETE FROM network_switch_entries WHERE switch = $1 AND vlan = $2 AND trunk = $3",
    };
    execute(db, sql, values![switch, entry.vlan, entry.trunk.as_deref().unwrap_or_default()]).await?;
    Ok(())
}
