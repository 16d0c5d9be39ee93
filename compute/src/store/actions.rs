//! The actions of servers.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Select};
use kodiak_service::{Error, Result, values};

use crate::model::action::Action;
use crate::model::guest::ServerId;

fn of(server: &ServerId) -> Select<Action> {
    Select::new().equal("server_id", server)
}

/// The actions that have not ended, the running one first.
pub async fn pending(db: &mut Connection, server: &ServerId) -> Result<Vec<Action>> {
    Ok(of(server).equal("pending", true).order("number".into()).all(db).await?)
}

/// The running actions whose job has not changed since `time`.
pub async fn waiting_since(db: &mut Connection, time: Timestamp) -> Result<Vec<Action>> {
    let select = Select::new().and("job_id > '' AND updated_at < ?", values![time]);
    Ok(select.order("job_id".into()).all(db).await?)
}

/// The number of running actions with this name, of all servers.
pub async fn running(db: &mut Connection, name: &str) -> Result<i64> {
    Ok(Select::<Action>::new().and("job_id > ''", Vec::new()).equal("name", name).count(db).await?)
}

pub async fn by_request(db: &mut Connection, server: &ServerId, request: &str) -> Result<Option<Action>> {
    Ok(of(server).equal("request_id", request).order("number DESC".into()).first(db).await?)
}

/// A part of a server's history.
pub struct History<'a> {
    pub server: &'a ServerId,
    /// Only the actions with this name.
    pub name: Option<&'a str>,
    /// The request id of the last action on the page before.
    pub marker: Option<&'a str>,
    pub changed_since: Option<Timestamp>,
    pub changed_before: Option<Timestamp>,
    pub limit: i64,
}

impl<'a> History<'a> {
    pub fn latest(server: &'a ServerId, limit: i64) -> History<'a> {
        History { server, name: None, marker: None, changed_since: None, changed_before: None, limit }
    }
}

/// The newest first.
pub async fn history(db: &mut Connection, history: History<'_>) -> Result<Vec<Action>> {
    let before = match history.marker {
        Some(marker) => {
            let found = by_request(db, history.server, marker).await?;
            found.ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))?.number
        }
        None => i64::MAX,
    };
    let since = history.changed_since.unwrap_or_default();
    let until = history.changed_before.unwrap_or(Timestamp(i64::MAX));
    let condition = "number < ? AND updated_at >= ? AND updated_at <= ?";
    let mut select = of(history.server).and(condition, values![before, since, until]);
    if let Some(name) = history.name {
        select = select.equal("name", name);
    }
    Ok(select.order("number DESC".into()).limit(history.limit).all(db).await?)
}
