//! Settings for the commands that must find, inspect or stop a node even while a drop-in file is invalid.

use std::collections::BTreeSet;
use std::path::Path;

use super::environment::Environment;
use super::{DROP_INS, Layers, files};
use crate::config::data::CONFIG;
use crate::config::settings::Settings;

/// The settings of a data directory, without its invalid overrides. Never start a node with them, or save them.
pub fn settings(folder: &Path) -> Option<Settings> {
    Settings::load(&folder.join(CONFIG)).ok().or_else(|| without_mistakes(folder))
}

/// Leaves out one key of a section, else one section, else all overrides. The others may say where the node is.
fn without_mistakes(folder: &Path) -> Option<Settings> {
    let layers = readable_layers(folder)?;
    let load = |layers: &Layers| layers.settings().and_then(|settings| settings.resolve(folder)).ok();
    if let Some(settings) = load(&layers) {
        return Some(settings);
    }

    for depth in (0..=2_usize).rev() {
        let suspects: BTreeSet<&[String]> =
            layers.overrides.0.iter().filter_map(|entry| entry.key.get(..depth)).collect();
        for suspect in suspects {
            let mut rest = layers.clone();
            rest.overrides.0.retain(|entry| !entry.key.starts_with(suspect));
            if let Some(settings) = load(&rest) {
                return Some(settings);
            }
        }
    }
    None
}

fn readable_layers(folder: &Path) -> Option<Layers> {
    let file = folder.join(CONFIG);
    let text = files::read(&file).ok()?;
    let base = files::parse(&file, &text).ok()?;
    let environment = Environment::read(&file).ok()?;

    let mut overrides = files::readable_drop_ins(&folder.join(DROP_INS));
    for other in environment.folders() {
        overrides.merge(&files::readable_drop_ins(&other));
    }

    let mut layers = Layers { file, text, base, overrides, environment, ..Layers::default() };
    let variables = layers.environment.entries(layers.merged()).unwrap_or_default();
    layers.overrides.merge(&variables);
    Some(layers)
}
