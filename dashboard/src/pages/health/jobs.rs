//! The control plane's failed jobs, and the forms of the Health page.

use super::disks::{add_disk, drain_node, remove_disk, replace_disk};
use super::settings::{edit_setting, set_settings, undo_revision, unset_setting};
use super::sites::{create_checkpoint, finish_import, start_import, verify_replication};
use crate::api::Service;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::pages::machines::maintenance::{end_maintenance, start_maintenance};
use crate::resource::{Kind, action};
use crate::status::Status;
use crate::ui::{Cell, Form, Row, Table};

/// This kind only holds forms.
pub static OPERATIONS: Kind = Kind {
    slug: "operations",
    actions: &[
        action!(retry_job, t("Retry")),
        action!(create_checkpoint, t("Write a checkpoint")),
        action!(start_import, t("Import a bucket")),
        action!(finish_import, t("Finish import")),
        action!(verify_replication, t("Verify")),
        action!(add_disk, t("Add a disk")),
        action!(replace_disk, t("Replace")),
        action!(remove_disk, t("Remove")),
        action!(drain_node, t("Drain data")),
        action!(start_maintenance, t("Start maintenance")),
        action!(end_maintenance, t("End maintenance")),
        action!(set_settings, t("Change settings")),
        action!(edit_setting, t("Edit")),
        action!(unset_setting, t("Unset")),
        action!(undo_revision, t("Undo")),
    ],
    ..Kind::BASE
};

pub fn table(status: &Status) -> Table {
    let rows = status.failed_jobs.iter().map(|job| {
        let cells = [job.task.clone().into(), Cell::time(job.created_at.clone()), job.error.clone().into()];
        Row::new(&job.task, cells).button(OPERATIONS.button("retry_job", &[("id", &job.id)]))
    });
    let table = Table::new(t("Failed jobs"), [t("Job"), t("Created"), t("Error")]);
    table.empty("", t("No job has failed.")).section([]).rows(rows)
}

async fn retry_job(cx: Context) -> Result<Form> {
    Ok(Form::about(t("Retry"), cx.param("id"))
        .note(t("Fix the cause first. A job that was rolled back starts again, and a stuck one resumes."))
        .command("kodiak queue retry {id}")
        .call(Service::Admin.post(format!("/jobs/{}/retry", cx.id()))))
}
