//! Scheduler hints: the volumes that a new one must, or must not, share a pool with.

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use super::call::{Call, of};
use super::fields::arguments;
use crate::manager::Hints;
use crate::model::{Owned, Volume};
use crate::{Volumes, store};

#[derive(Clone, Default, Deserialize)]
pub struct SchedulerHints {
    same_host: Option<Ids>,
    different_host: Option<Ids>,
    #[serde(flatten)]
    other: Attributes,
}

#[derive(Clone, Deserialize)]
#[serde(untagged)]
enum Ids {
    One(String),
    Several(Vec<String>),
}

impl SchedulerHints {
    /// The hints beside the `volume` object, or else those inside it, where clients could put them before 3.53.
    pub fn of(beside: Option<SchedulerHints>, volume: &Attributes) -> Result<SchedulerHints> {
        let inside = volume.get("OS-SCH-HNT:scheduler_hints").or(volume.get("scheduler_hints"));
        match (beside, inside) {
            (None, Some(inside)) => arguments(inside.clone()),
            (beside, _) => Ok(beside.unwrap_or_default()),
        }
    }

    /// Looks up the pools of the volumes.
    pub async fn resolve(self, volumes: &Volumes, call: &Call) -> Result<Hints> {
        let is_empty = |value: &Value| value.is_null() || value.as_str() == Some("");
        if let Some((name, _)) = self.other.iter().find(|(_, value)| !is_empty(value)) {
            let text =
                format!("The scheduler hint '{name}' is not supported. Use same_host or different_host.");
            return Err(Error::invalid(text));
        }
        let (same, different) = (list(self.same_host), list(self.different_host));
        let pools_of_same = pools(volumes, call, &same).await?;
        Ok(Hints {
            same: (!same.is_empty()).then_some(pools_of_same),
            different: pools(volumes, call, &different).await?,
        })
    }
}

fn list(ids: Option<Ids>) -> Vec<String> {
    match ids {
        None => Vec::new(),
        Some(Ids::One(id)) => vec![id],
        Some(Ids::Several(ids)) => ids,
    }
}

async fn pools(volumes: &Volumes, call: &Call, ids: &[String]) -> Result<Vec<String>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    if let Some(wrong) = ids.iter().find(|id| Uuid::try_parse(id).is_err()) {
        return Err(Error::invalid(format!("Invalid input for scheduler hints: '{wrong}' is not a 'uuid'.")));
    }
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let mut seen: Vec<Volume> = store::among(&mut *volumes.db.read().await?, "id", &ids).await?;
    seen.retain(|volume| call.context.passes("reader", &of(&volume.project_id)));
    match ids.iter().find(|id| !seen.iter().any(|volume| volume.id == **id)) {
        Some(id) => Err(Error::not_found(Volume::KIND, *id)),
        None => Ok(seen.into_iter().filter_map(|volume| volume.host).collect()),
    }
}
