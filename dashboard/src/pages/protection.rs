//! What the data of a server or volume survives.

use kodiak_launch::Survives;

use crate::i18n::t;
use crate::ui::{Badge, Cell, Tone};

impl From<Survives> for Cell {
    fn from(survives: Survives) -> Cell {
        Cell::Badge(match survives {
            Survives::Nothing => Badge::new(t("Lost if a disk fails"), Tone::Warning),
            Survives::Disk => Badge::new(t("Survives a disk failure"), Tone::Good),
            Survives::Node => Badge::new(t("Survives a node failure"), Tone::Good),
            _ => Badge::new(t("Unknown"), Tone::Neutral),
        })
    }
}

pub fn last_backup(time: Option<String>) -> Cell {
    time.map_or_else(|| Cell::Badge(Badge::new(t("No backup yet"), Tone::Warning)), Cell::time)
}
