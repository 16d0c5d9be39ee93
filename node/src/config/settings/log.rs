//! The `[log]` section.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

const DEFAULT_FILTER: &str = "info,kodiak::access=off";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogSettings {
    /// A level, or a filter such as `info,kodiak_volume=debug`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
}

impl LogSettings {
    pub fn is_default(&self) -> bool {
        self.level.is_none()
    }

    /// `tracing` would take a misspelt level for the name of a target.
    pub fn check(&self) -> Result<()> {
        for part in self.level.iter().flat_map(|filter| filter.split(',')) {
            let level = part.split_once('=').map_or(part, |(_, level)| level).trim();
            ensure!(
                !level.is_empty() && level.parse::<LevelFilter>().is_ok() && !part.contains('['),
                "log.level has {part:?}: use off, error, warn, info, debug or trace, or TARGET=LEVEL"
            );
        }
        Ok(())
    }

    /// `KODIAK_LOG`, if it applies.
    pub fn variable(&self) -> Option<String> {
        std::env::var("KODIAK_LOG").ok().filter(|text| self.is_default() && text.parse::<Targets>().is_ok())
    }

    pub fn filter(&self) -> String {
        match &self.level {
            Some(level) => format!("{DEFAULT_FILTER},{}", level.replace(char::is_whitespace, "")),
            None => self.variable().unwrap_or_else(|| DEFAULT_FILTER.into()),
        }
    }
}
