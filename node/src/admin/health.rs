//! Runs `kodiak status` inside the node.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use kodiak_dashboard::status::Assessment;
use parking_lot::Mutex;

use crate::config::data;
use crate::config::settings::Settings;
use crate::health;

/// An assessment reads a digest of every partition, and pages poll. It is reused for this multiple of the time that it
/// took.
const REUSE_FACTOR: u32 = 10;
const MAX_REUSE: Duration = Duration::from_secs(15);

pub struct Assessor {
    folder: PathBuf,
    /// The last result, and when it becomes stale.
    last: Mutex<Option<(Assessment, Instant)>>,
}

impl Assessor {
    /// `kodiak run` has no data folder. Its configuration is usually next to the placement key.
    pub fn new(folder: Option<PathBuf>, settings: &Settings) -> Assessor {
        let folder =
            folder.unwrap_or_else(|| data::resolve(&settings.cluster.placement_key.with_file_name(".")));
        Assessor { folder, last: Mutex::default() }
    }

    /// Blocks.
    pub fn assess(&self, at_start: &Settings) -> Result<Assessment> {
        let mut last = self.last.lock();
        let begun = Instant::now();
        if let Some((assessment, _)) = last.as_ref().filter(|(_, stale)| begun < *stale) {
            return Ok(assessment.clone());
        }
        // Commands add devices and policies to the file while the node runs.
        let state = |settings: &Settings| data::resolve(&settings.state_file("."));
        let current =
            Settings::load(&self.folder.join(data::CONFIG)).ok().filter(|it| state(it) == state(at_start));
        let assessment = health::assess(&self.folder, current.as_ref().unwrap_or(at_start))?;
        *last = Some((assessment.clone(), Instant::now() + MAX_REUSE.min(begun.elapsed() * REUSE_FACTOR)));
        Ok(assessment)
    }
}
