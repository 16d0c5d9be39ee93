//! Launches under way. Each runs in a task of its own, so it ends even if the browser leaves.
//!
//! Like the logins whose tokens they use, they are kept in this node's memory.

use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use kodiak_launch::{Cloud, Download, Launch, POLL_INTERVAL, Prepared};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{LAUNCHES, cloud};
use crate::api::Id;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{LANGUAGE, Language, t};
use crate::pages::images::import::meter;
use crate::pages::servers::SERVERS;
use crate::ui::{Badge, Button, Cell, Done, Facts, Form, Html, Link, Notice, Page, Row, Table, Tone, scoped};

const MAX_LAUNCHES: usize = 2000;
const MAX_RUNNING_PER_PROJECT: usize = 50;
/// The image service's deadline for an import.
const DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// How long a waiting launch tolerates an unavailable image service.
const MAX_OUTAGE: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub struct Pending {
    id: Id,
    project: Id,
    name: String,
    image: String,
    stage: Stage,
    pub outcome: Option<kodiak_launch::Result<()>>,
}

#[derive(Clone)]
enum Stage {
    /// The only stage in which a launch can be cancelled.
    Importing(Download),
    Creating,
    Created(Vec<Id>),
}

/// The oldest first. A finished launch stays until its place is needed.
#[derive(Default)]
pub struct Launches(Mutex<Vec<Pending>>);

impl Launches {
    fn insert(&self, new: Pending) -> Result<()> {
        let mut all = self.0.lock();
        if all.len() >= MAX_LAUNCHES
            && let Some(finished) = all.iter().position(|it| it.outcome.is_some())
        {
            all.remove(finished);
        }
        let running = all.iter().filter(|it| it.project == new.project && it.outcome.is_none()).count();
        if all.len() >= MAX_LAUNCHES || running >= MAX_RUNNING_PER_PROJECT {
            return Err(Error::new(
                StatusCode::TOO_MANY_REQUESTS,
                t("Too many launches are under way. Try again later."),
            ));
        }
        all.push(new);
        Ok(())
    }

    /// Fails if the launch was cancelled.
    fn update(&self, id: &Id, change: impl FnOnce(&mut Pending)) -> kodiak_launch::Result<()> {
        let changed = self.0.lock().iter_mut().find(|it| it.id == *id).map(change);
        changed.ok_or_else(|| kodiak_launch::Error::new(StatusCode::GONE, "The launch was cancelled."))
    }

    fn select(&self, cx: &Context, is_wanted: impl Fn(&Pending) -> bool) -> Vec<Pending> {
        self.0.lock().iter().filter(|it| it.project == *cx.project() && is_wanted(it)).cloned().collect()
    }

    fn get(&self, cx: &Context, id: &Id) -> Result<Pending> {
        let missing = t(
            "This launch was cancelled, or Kodiak has restarted. If the server is missing, launch it again.",
        );
        self.select(cx, |it| it.id == *id).pop().ok_or_else(|| Error::new(StatusCode::NOT_FOUND, missing))
    }

    pub fn of_server(&self, cx: &Context, server: &str) -> Option<Pending> {
        self.select(cx, |it| matches!(&it.stage, Stage::Created(ids) if ids.iter().any(|id| id.0 == server)))
            .pop()
    }
}

impl Pending {
    pub fn error(&self) -> Option<Error> {
        self.outcome.clone()?.err().map(Error::from)
    }

    fn href(&self) -> String {
        match &self.stage {
            Stage::Created(ids) if ids.len() == 1 => SERVERS.href(&ids[0]),
            Stage::Created(_) => SERVERS.crumb().href,
            _ => LAUNCHES.href(&self.id),
        }
    }

    fn is_removable(&self) -> bool {
        self.outcome.is_some() || matches!(self.stage, Stage::Importing(_))
    }

    fn button(&self) -> Button {
        let label = if self.outcome.is_some() { t("Dismiss") } else { t("Cancel launch") };
        Button { label, ..LAUNCHES.button("dismiss", &[("id", &self.id.0)]).immediate() }
    }

    fn badge(&self) -> Badge {
        match self.stage {
            _ if self.error().is_some() => Badge::of("error"),
            Stage::Importing(_) => Badge::new(t("Importing"), Tone::Busy),
            _ => Badge::of("creating"),
        }
    }

    fn progress(&self) -> Cell {
        match (self.error(), &self.stage) {
            (Some(error), _) => error.message.into(),
            (None, Stage::Importing(download)) => meter(*download),
            _ => Cell::Empty,
        }
    }
}

/// One launch's task.
struct Task {
    cx: Context,
    cloud: Cloud,
    id: Id,
    /// The form's request waits for this. Until then, an error is shown in the form.
    accepted: Option<oneshot::Sender<kodiak_launch::Result<()>>>,
}

/// Returns when the servers exist, or when the launch has to wait for its image.
pub async fn start(cx: Context, launch: Launch) -> Result<Done> {
    let id = Id(hex::encode(rand::random::<[u8; 16]>()));
    cx.app.launches.insert(Pending {
        id: id.clone(),
        project: cx.project().clone(),
        name: launch.name.chars().take(255).collect(),
        image: launch.source.entry.as_ref().map_or(&launch.source.name, |entry| &entry.title).clone(),
        stage: Stage::Creating,
        outcome: None,
    })?;
    let (accepted, acceptance) = oneshot::channel();
    let task =
        Task { cloud: cloud(&cx, cx.project()), cx: cx.clone(), id: id.clone(), accepted: Some(accepted) };
    let work = crate::api::BROWSER.scope(crate::api::browser(), task.run(launch));
    tokio::spawn(LANGUAGE.scope(Language::current(), work));
    acceptance.await.map_err(Error::unexpected)??;
    Ok(Done { redirect: Some(cx.app.launches.get(&cx, &id)?.href()), ..Done::default() })
}

impl Task {
    async fn run(mut self, launch: Launch) {
        let late = |_| {
            Err(kodiak_launch::Error::new(
                StatusCode::GATEWAY_TIMEOUT,
                t("The request timed out. Try again."),
            ))
        };
        let outcome = tokio::time::timeout(DEADLINE, self.steps(&launch)).await.unwrap_or_else(late);
        let launches = &self.cx.app.launches;
        if self.accepted.take().is_some_and(|form| form.send(outcome.clone()).is_ok()) {
            return launches.0.lock().retain(|it| it.id != self.id);
        }
        if let Err(error) = &outcome {
            tracing::warn!(server = ?launch.name, error = ?error.message, "launch did not finish");
        }
        let _ = launches.update(&self.id, |it| it.outcome = Some(outcome));
    }

    async fn steps(&mut self, launch: &Launch) -> kodiak_launch::Result<()> {
        let prepared = self.cloud.prepare(launch).await?;
        // A server that boots an existing volume has no image.
        if !prepared.image.is_empty() {
            self.wait_for_image(&prepared).await?;
        }
        self.cx.app.launches.update(&self.id, |it| it.stage = Stage::Creating)?;
        let servers = self.cloud.create_servers(&prepared).await?;
        self.show(Stage::Created(servers.iter().map(|server| Id(server.id.clone())).collect()))?;
        let mut outcome = Ok(());
        if launch.ssh {
            for server in &servers {
                outcome = outcome.and(self.cloud.allow_ssh(&server.id).await);
            }
        }
        outcome
    }

    async fn wait_for_image(&mut self, prepared: &Prepared) -> kodiak_launch::Result<()> {
        let mut responded = Instant::now();
        loop {
            // The download may take longer than an unused login lasts.
            self.cx.login.touch(&self.cx.app).await;
            match self.cloud.import_progress(&prepared.image).await {
                Ok(Some(download)) => {
                    responded = Instant::now();
                    self.show(Stage::Importing(download))?;
                }
                Err(error) if error.status.is_server_error() && responded.elapsed() < MAX_OUTAGE => {}
                ended => return ended.map(drop),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn show(&mut self, stage: Stage) -> kodiak_launch::Result<()> {
        self.cx.app.launches.update(&self.id, |it| it.stage = stage)?;
        if let Some(form) = self.accepted.take() {
            // The browser may have left.
            let _ = form.send(Ok(()));
        }
        Ok(())
    }
}

/// Stands in for the server's page until the server exists.
pub async fn page(cx: Context) -> Response {
    let launch = match cx.app.launches.get(&cx, &cx.id()) {
        Ok(launch) if matches!(launch.stage, Stage::Created(_)) => {
            return Redirect::to(&scoped(&launch.href())).into_response();
        }
        Ok(launch) => launch,
        Err(error) => return (error.status, Page::of_error(&error).respond(&cx)).into_response(),
    };
    let mut page = Page::new(&launch.name);
    (page.crumbs, page.status) = (vec![SERVERS.crumb()], Some(launch.badge()));
    let facts = [(t("Image"), launch.image.clone().into()), (t("Progress"), launch.progress())];
    let text =
        t("The server starts when its image is ready. You can close this tab, but do not log out.").into();
    match launch.error() {
        Some(error) => page.block(&Facts::failed(t("Launch server"), &error).section([launch.button()])),
        None => page
            .block(&Facts::new(t("Launch server"), facts).section([launch.button()]))
            .block(&Notice { tone: Tone::Neutral, text }),
    }
    .respond(&cx)
}

/// The launches that wait for an image or have failed, for the list of servers.
pub async fn unfinished(cx: Context) -> Result<Vec<Html>> {
    let launches = cx.app.launches.select(&cx, |it| it.is_removable() && !matches!(it.outcome, Some(Ok(()))));
    let row = |it: &Pending| {
        let name = Cell::Link(Link::new(&it.name, it.href()));
        Row::new(&it.name, [name, Cell::Badge(it.badge()), it.image.clone().into(), it.progress()])
            .button(it.button())
    };
    let table = Table::new(t("Unfinished launches"), [t("Name"), t("Status"), t("Image"), t("Progress")]);
    let table = table.rows(launches.iter().map(row)).section([]);
    Ok(Vec::from_iter((!launches.is_empty()).then(|| Html::of(&table))))
}

/// Cancels a waiting launch, or forgets a failed one. The import goes on.
pub async fn dismiss(cx: Context) -> Result<Form> {
    let launch = cx.app.launches.get(&cx, &cx.id())?;
    // No service takes part, so none would refuse a reader.
    if !cx.session.may_write {
        return Err(Error::new(StatusCode::FORBIDDEN, t("Access denied")));
    }
    let form = Form::about(t("Dismiss"), &launch.name).done(t("Removed the launch of {}")).then("/servers");
    Ok(form.run(async move |cx, _| {
        let removed =
            cx.app.launches.0.lock().extract_if(.., |it| it.id == launch.id && it.is_removable()).count();
        let too_late =
            || Error::new(StatusCode::CONFLICT, t("The server is already being created. Delete it instead."));
        (removed > 0).then(Done::default).ok_or_else(too_late)
    }))
}
