//! Where the database, the routers and the shared address are, and who could take over.

use super::{translated, verdict};
use crate::i18n::{Text, t};
use crate::pages::machines;
use crate::status::{Assessment, PlacedService};
use crate::ui::{Cell, Row, Table};

const NAMES: &[(&str, Text)] =
    &[("database", t("Database")), ("routers", t("Routers")), ("address", t("Shared address"))];

/// `None` if the cloud has none of them.
pub fn table(assessment: &Assessment) -> Option<Table> {
    let row = |service: &PlacedService| {
        let active = match &service.active {
            Some(name) if assessment.machines.iter().any(|it| it.name == *name) => {
                Cell::Link(machines::link(name))
            }
            other => other.clone().into(),
        };
        let name = translated(NAMES, &service.name).into();
        Row::new(
            "",
            [name, Cell::Badge(verdict(&service.health)), active, service.standbys.join(", ").into()],
        )
    };
    let table = Table::new(t("Services"), [t("Service"), t("Status"), t("Runs on"), t("Standbys")]);
    Some(table.section([]).rows(assessment.services.iter().map(row))).filter(|table| !table.rows.is_empty())
}
