//! Compares what a project's backup schedules will keep with its backup quotas.
//!
//! The checks ask the compute service for its schedules, so they run outside the transaction of the change. If two
//! concurrent changes fit only singly, or a quota is lowered later, the schedule stops and reports that.
//!
//! A request that chooses a schedule or its volume type is refused. A schedule that is only inherited, from a backup or
//! the default type, blocks no request. Its volume or server shows a warning instead, and it gets only the quota that
//! the others leave.
//!
//! Every check stores a reservation for each schedule that fits, and the next check serves those first.

use std::collections::{BTreeMap, BTreeSet};

use http::{Method, StatusCode};
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write};
use kodiak_service::peer::found;
use kodiak_service::quota::{Excess, Usage, cinder};
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::Value;

use super::{QUOTAS, Volumes};
use crate::model::{
    Attachment, Backup, BackupStatus, COMMON_SCHEDULE, SCHEDULE_OF_TYPE, SERVER_BACKUP, Schedule, Volume,
    VolumeType, is_scheduled, schedule_of,
};
use crate::store::reservations::{self, Reservation, Reservations, Series};

const COUNT: &str = "backups";
const SIZE: &str = "backup_gigabytes";

/// The schedule that a server is about to get.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerSchedule {
    schedule: String,
    /// The IDs of its volumes.
    #[serde(default)]
    volumes: Vec<String>,
    /// The sizes of the volumes that it will create, in GiB.
    #[serde(default)]
    new_volumes: Vec<u32>,
    /// The server has the schedule already, so any excess counts and not only a new one.
    #[serde(default)]
    is_set: bool,
}

/// The order in which schedules get quota.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Reserved,
    /// It needs more than it has reserved.
    Grown,
    Unreserved,
}

impl Series {
    fn of(backup: &Backup) -> Option<Series> {
        Series::marked(&backup.volume_id, &backup.metadata)
    }

    fn marked(volume: &str, backup: &Attributes) -> Option<Series> {
        let series = if is_scheduled(backup) { Series::OfVolume } else { Series::OfServer };
        is_automatic(backup).then(|| series(volume.into()))
    }
}

fn container_of(metadata: &Attributes) -> Option<&str> {
    metadata.get(crate::model::CONTAINER)?.as_str()
}

fn is_automatic(backup: &Attributes) -> bool {
    is_scheduled(backup) || backup.contains_key(SERVER_BACKUP)
}

fn most_kept(schedule: &str) -> Result<i64> {
    i64::try_from(schedule.parse::<Schedule>()?.most_kept()).map_err(Error::internal)
}

/// The schedule that a volume with this metadata and type follows.
fn schedule_in_effect<'a>(metadata: &'a Attributes, kind: Option<&'a VolumeType>) -> Option<&'a str> {
    schedule_of(metadata).or_else(|| kind?.spec(SCHEDULE_OF_TYPE)).filter(|schedule| *schedule != "none")
}

/// Explains the refusal of a schedule that is not in the volume's own metadata.
fn name_origin(error: Error, metadata: &Attributes) -> Error {
    match error {
        Error::Invalid(text) if schedule_of(metadata).is_none() => Error::Invalid(format!(
            "{text} The schedule comes from the volume type. The volume's property {COMMON_SCHEDULE} overrides it."
        )),
        error => error,
    }
}

/// How much of a quota one backup of this size takes.
fn cost(quota: &Usage, size: i64) -> i64 {
    if quota.name == COUNT { 1 } else { size }
}

/// The backups that a project will have once its schedules are full.
#[derive(Clone)]
struct Forecast {
    /// The backup quotas that have a limit.
    quotas: Vec<Usage>,
    sizes: BTreeMap<String, i64>,
    reserved: Reservations,
    /// When each volume was created, or attached to its server. It orders schedules of the same [`Priority`].
    since: BTreeMap<Series, Timestamp>,
    /// The newest first.
    backups: Vec<Backup>,
    kept: BTreeMap<Series, i64>,
    /// The count and the size of backups that are in neither of the above.
    added: Vec<(i64, i64)>,
}

impl Forecast {
    /// Lacks the schedules of servers.
    async fn read(db: &mut Connection, project: &str) -> Result<Forecast> {
        let mut quotas = QUOTAS.limited_usage(db, project).await?;
        quotas.retain(|quota| [COUNT, SIZE].contains(&&*quota.name));
        let mut forecast = Forecast {
            quotas,
            sizes: BTreeMap::new(),
            reserved: Reservations::new(),
            since: BTreeMap::new(),
            backups: Vec::new(),
            kept: BTreeMap::new(),
            added: Vec::new(),
        };
        if forecast.quotas.is_empty() {
            return Ok(forecast);
        }

        forecast.reserved = reservations::read(db, project).await?;
        forecast.backups = Select::<Backup>::new().equal("project_id", project).all(db).await?;
        forecast.backups.sort_by_key(|backup| std::cmp::Reverse(backup.created_at));
        let types = Select::<VolumeType>::new().all(db).await?;
        for volume in Select::<Volume>::new().equal("project_id", project).all(db).await? {
            let of_type =
                || types.iter().find(|kind| kind.id == volume.volume_type_id)?.spec(SCHEDULE_OF_TYPE);
            if let Some(Ok(kept)) = schedule_of(&volume.metadata).or_else(of_type).map(most_kept) {
                forecast.kept.insert(Series::OfVolume(volume.id.clone()), kept);
            }
            forecast.since.insert(Series::OfVolume(volume.id.clone()), volume.created_at);
            forecast.sizes.insert(volume.id, volume.size);
        }
        Ok(forecast)
    }

    fn has(&self, series: &Series) -> bool {
        self.kept.get(series) > Some(&0)
    }

    /// The backups that no schedule will delete.
    fn lasting(&self) -> impl Iterator<Item = &Backup> {
        self.backups.iter().filter(|backup| !Series::of(backup).is_some_and(|it| self.has(&it)))
    }

    fn needs(&self, quota: &Usage) -> i64 {
        let lasting = self.lasting().map(|backup| (1, backup.size));
        let scheduled = self.kept.iter().filter_map(|(series, kept)| {
            let (Series::OfVolume(volume) | Series::OfServer(volume)) = series;
            Some((*kept, *self.sizes.get(volume)?))
        });

        let all = lasting.chain(scheduled).chain(self.added.iter().copied());
        all.map(|(count, size)| count.saturating_mul(cost(quota, size))).fold(0, i64::saturating_add)
    }

    /// What each schedule needs, in the order in which they get it.
    fn demands(&self) -> Vec<(&Series, Reservation)> {
        let demands = self.kept.iter().filter_map(|(series, &count)| {
            let (Series::OfVolume(volume) | Series::OfServer(volume)) = series;
            let size = *self.sizes.get(volume)?;
            (count > 0).then_some((series, Reservation { count, size }))
        });

        let mut demands: Vec<_> = demands.collect();
        demands.sort_by_key(|&(series, needed)| {
            let priority = match self.reserved.get(series) {
                Some(old) if needed.count <= old.count && needed.size <= old.size => Priority::Reserved,
                Some(_) => Priority::Grown,
                None => Priority::Unreserved,
            };
            (priority, self.since.get(series).copied().unwrap_or(Timestamp(i64::MAX)))
        });
        demands
    }

    /// The reservations of the schedules that fit.
    fn reserve(&self) -> Reservations {
        let mut existing: BTreeMap<Series, Vec<i64>> = BTreeMap::new();
        for backup in &self.backups {
            if let Some(series) = Series::of(backup) {
                existing.entry(series).or_default().push(backup.size);
            }
        }
        // A schedule keeps these backups even if it does not fit, so no other can have their quota.
        let held = |quota: &Usage, series: &Series| -> i64 {
            let newest = existing.get(series).into_iter().flatten().zip(0..self.kept[series]);
            newest.map(|(size, _)| cost(quota, *size)).sum()
        };
        let unused = |quota: &Usage| {
            let lasting: i64 = self.lasting().map(|backup| cost(quota, backup.size)).sum();
            let scheduled: i64 = self.kept.keys().map(|series| held(quota, series)).sum();
            quota.limit - lasting - scheduled
        };

        let mut free: Vec<i64> = self.quotas.iter().map(unused).collect();
        let mut reserved = Reservations::new();
        for (series, needed) in self.demands() {
            let more =
                |quota: &Usage| needed.count.saturating_mul(cost(quota, needed.size)) - held(quota, series);
            let rest: Vec<i64> =
                free.iter().zip(&self.quotas).map(|(free, quota)| free.saturating_sub(more(quota))).collect();
            if rest.iter().all(|rest| *rest >= 0) {
                free = rest;
                reserved.insert(series.clone(), needed);
            }
        }
        reserved
    }

    /// Leaves out the schedules that do not fit.
    fn fitting(&self) -> Forecast {
        let kept = self.reserve().into_iter().map(|(series, reserved)| (series, reserved.count)).collect();
        Forecast { kept, ..self.clone() }
    }

    /// Keeps the reservations of servers while the compute service cannot be asked.
    fn assume_server_schedules(&mut self) {
        for (series, reserved) in &self.reserved {
            if matches!(series, Series::OfServer(_)) {
                self.kept.entry(series.clone()).or_insert(reserved.count);
            }
        }
    }

    /// Fails if one of these schedules does not fit.
    fn check_series(&self, mut series: impl Iterator<Item = Series>) -> Result<()> {
        let fitting = self.fitting();
        if series.all(|it| fitting.has(&it)) { Ok(()) } else { self.check_within(|quota| quota.limit) }
    }

    /// Refuses a backup that would exceed a quota, or take what the schedules will need.
    fn check_spare(&self, size: i64) -> Result<()> {
        for quota in &self.quotas {
            let asked = cost(quota, size);
            if quota.used + asked > quota.limit {
                return Err(cinder(&[Excess { usage: quota.clone(), asked }]));
            }
            if asked > quota.limit - self.needs(quota) {
                let message = format!(
                    "The project's backup schedules need the rest of its quota of {} {}. Delete a backup, shorten a \
                     schedule, or ask an administrator to raise the quota.",
                    quota.limit, quota.name
                );
                return Err(Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message });
            }
        }
        Ok(())
    }

    /// Refuses a change that would exceed a quota. Schedules that already do can still be shortened.
    fn check(&self, change: impl FnOnce(&mut Forecast)) -> Result<()> {
        let mut changed = self.clone();
        change(&mut changed);
        changed.check_within(|quota| quota.limit.max(self.needs(quota)))
    }

    fn check_within(&self, limit: impl Fn(&Usage) -> i64) -> Result<()> {
        let is_exceeded = |quota: &&Usage| self.needs(quota) > limit(quota);
        let Some(quota) = self.quotas.iter().find(is_exceeded) else { return Ok(()) };
        Err(Error::invalid(format!(
            "The backup schedule does not fit the project's quota of {} {}. With its other schedules and backups, the \
             project would need {}. Keep fewer backups, or ask an administrator to raise the quota.",
            quota.limit,
            quota.name,
            self.needs(quota)
        )))
    }
}

/// Checks the quota for a new backup with this metadata.
///
/// A scheduled backup expires only after the next has succeeded. For such a backup, the newest one of each series does
/// not count, and neither does a failed attempt.
pub(super) async fn admit(db: &mut Write, project: &str, metadata: &Attributes, size: i64) -> Result<()> {
    let checked = QUOTAS.check(db, project, &[(COUNT, 1), (SIZE, size)]).await;
    if checked.is_ok() || !is_automatic(metadata) {
        return checked;
    }

    let Forecast { quotas, sizes, backups: mut exempt, .. } = Forecast::read(db, project).await?;
    let mut seen = BTreeSet::new();
    // The backups of a deleted volume are never replaced.
    exempt.retain(|backup| sizes.contains_key(&backup.volume_id));
    exempt.retain(|backup| {
        Series::of(backup).is_some_and(|series| seen.insert((series, backup.status == BackupStatus::Error)))
    });

    for usage in quotas {
        let allowance: i64 = exempt.iter().map(|backup| cost(&usage, backup.size)).sum();
        let asked = cost(&usage, size);
        if usage.used + asked - allowance > usage.limit {
            return Err(cinder(&[Excess { usage, asked }]));
        }
    }
    Ok(())
}

impl Volumes {
    /// Also updates the stored reservations.
    async fn forecast(&self, project: &str) -> Result<Forecast> {
        let mut forecast = Forecast::read(&mut *self.db.read().await?, project).await?;
        if forecast.quotas.is_empty() {
            return Ok(forecast);
        }

        // Backups must stay possible while the compute service is down.
        if let Err(error) = self.add_server_schedules(project, &mut forecast).await {
            tracing::warn!(%error, project, "failed to read the backup schedules of servers; using their reservations");
            forecast.assume_server_schedules();
        }

        // A request that only reads must work while the database refuses writes.
        if let Err(error) =
            reservations::replace(&self.db, project, &forecast.reserved, &forecast.reserve()).await
        {
            tracing::warn!(%error, project, "failed to store the reservations of backup quota");
        }
        Ok(forecast)
    }

    /// Protects the schedules that fit now. Call it before an unchecked change makes an older volume need more quota.
    pub(super) async fn reserve_backup_quota(&self, project: &str) -> Result<()> {
        self.forecast(project).await.map(drop)
    }

    async fn add_server_schedules(&self, project: &str, forecast: &mut Forecast) -> Result<()> {
        let Some(compute) = self.compute.get() else {
            forecast.assume_server_schedules();
            return Ok(());
        };
        let attachments = Select::<Attachment>::new().equal("project_id", project);
        let attachments = attachments.all(&mut *self.db.read().await?).await?;

        let mut marker: Option<String> = None;
        loop {
            let mut request = compute.request(Method::GET, "/v2.1/servers/detail");
            request = request.query("all_tenants", "true").query("project_id", project);
            if let Some(marker) = marker.take() {
                request = request.query("marker", marker);
            }
            let page: Value = request.receive().await?;

            for server in page["servers"].as_array().into_iter().flatten() {
                marker = server["id"].as_str().map(Into::into);
                let Some(Ok(kept)) = server["metadata"][COMMON_SCHEDULE].as_str().map(most_kept) else {
                    continue;
                };
                let attached =
                    server["os-extended-volumes:volumes_attached"].as_array().into_iter().flatten();
                let ids = attached.filter_map(|volume| volume["id"].as_str());
                forecast.kept.extend(ids.map(|id| (Series::OfServer(id.into()), kept)));

                for attachment in
                    attachments.iter().filter(|it| it.instance_id.as_deref() == server["id"].as_str())
                {
                    let series = Series::OfServer(attachment.volume_id.clone());
                    let since = forecast.since.entry(series).or_insert(attachment.created_at);
                    *since = attachment.created_at.min(*since);
                }
            }
            if marker.is_none() || page["servers_links"][0].is_null() {
                return Ok(());
            }
        }
    }

    /// An unknown type is left for the change itself to report.
    async fn named_type(&self, project: &str, name: &str) -> Result<Option<VolumeType>> {
        found(self.visible_type(&mut *self.db.read().await?, project, name).await)
    }

    /// Checks the schedule of a volume that is about to be created. `kind` is the type that its user has chosen.
    pub(crate) async fn check_new_schedule(
        &self,
        project: &str,
        metadata: &Attributes,
        kind: Option<&str>,
        size: i64,
    ) -> Result<()> {
        if let Some(container) = container_of(metadata) {
            self.check_container(container)?;
        }
        let kind = match kind {
            Some(name) => self.named_type(project, name).await?,
            None => None,
        };
        let Some(schedule) = schedule_in_effect(metadata, kind.as_ref()) else { return Ok(()) };

        let kept = most_kept(schedule)?;
        let checked = self.forecast(project).await?.check(|forecast| forecast.added.push((kept, size)));
        checked.map_err(|error| name_origin(error, metadata))
    }

    /// Checks the schedule that a volume follows with new metadata.
    pub(crate) async fn check_schedule_change(&self, volume: &Volume, new: &Attributes) -> Result<()> {
        if let Some(container) = container_of(new).filter(|it| container_of(&volume.metadata) != Some(it)) {
            self.check_container(container)?;
        }
        if schedule_of(new) == schedule_of(&volume.metadata) {
            return Ok(());
        }
        let kind = VolumeType::get(&mut *self.db.read().await?, &volume.volume_type_id).await?;
        self.check_volume_with(volume, new, kind.as_ref()).await
    }

    /// Checks the schedule that a volume follows after a retype.
    pub(crate) async fn check_type_change(&self, volume: &Volume, name: &str) -> Result<()> {
        if schedule_of(&volume.metadata).is_some() {
            return Ok(());
        }
        let kind = self.named_type(&volume.project_id, name).await?;
        self.check_volume_with(volume, &volume.metadata, kind.as_ref()).await
    }

    async fn check_volume_with(
        &self,
        volume: &Volume,
        metadata: &Attributes,
        kind: Option<&VolumeType>,
    ) -> Result<()> {
        let Some(schedule) = schedule_in_effect(metadata, kind) else { return Ok(()) };
        let kept = most_kept(schedule)?;
        let checked = self.forecast(&volume.project_id).await?.check(|forecast| {
            forecast.kept.insert(Series::OfVolume(volume.id.clone()), kept);
        });
        checked.map_err(|error| name_origin(error, metadata))
    }

    /// Says so if the volume has a schedule that does not fit a quota.
    pub(crate) async fn quota_warning(&self, volume: &Volume) -> Result<Option<String>> {
        let kind = VolumeType::get(&mut *self.db.read().await?, &volume.volume_type_id).await?;
        if schedule_in_effect(&volume.metadata, kind.as_ref()).is_none() {
            return Ok(None);
        }
        let series = std::iter::once(Series::OfVolume(volume.id.clone()));
        let checked = self.forecast(&volume.project_id).await?.check_series(series);
        Ok(checked.err().map(|error| name_origin(error, &volume.metadata).to_string()))
    }

    pub(crate) async fn check_server_schedule(&self, project: &str, server: ServerSchedule) -> Result<()> {
        let kept = most_kept(&server.schedule)?;
        let current = self.forecast(project).await?;
        if server.is_set {
            return current.check_series(server.volumes.into_iter().map(Series::OfServer));
        }
        current.check(|forecast| {
            forecast.kept.extend(server.volumes.into_iter().map(|id| (Series::OfServer(id), kept)));
            forecast.added.extend(server.new_volumes.into_iter().map(|size| (kept, i64::from(size))));
        })
    }

    /// Refuses a user's backup that would exceed the quota, whatever its metadata, or take what schedules will need.
    pub(crate) async fn check_spare_quota(&self, project: &str, size: i64) -> Result<()> {
        if project.is_empty() {
            return Ok(());
        }
        self.forecast(project).await?.fitting().check_spare(size)
    }

    /// Keeps a schedule that does not fit from taking what the others need. `backup` is the new backup's metadata.
    pub(crate) async fn check_share(&self, volume: &Volume, backup: &Attributes, size: i64) -> Result<()> {
        let Some(series) = Series::marked(&volume.id, backup) else { return Ok(()) };
        let forecast = self.forecast(&volume.project_id).await?;
        let fitting = forecast.fitting();
        let is_excess = forecast.has(&series) && !fitting.has(&series);
        if is_excess && !fitting.kept.is_empty() { fitting.check_spare(size) } else { Ok(()) }
    }
}
