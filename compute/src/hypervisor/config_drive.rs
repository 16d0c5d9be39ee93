//! Builds the ISO 9660 image from which cloud-init reads a guest's metadata.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::{Error, Result};

use super::disks::{self, Files};
use super::error::{from_io, remove, run};
use super::records::create_folder;

/// Replaces the drive, or removes it if there is no content. `content` maps paths to Base64. It blocks.
pub fn prepare(files: &Files, content: Option<&BTreeMap<String, String>>) -> Result<()> {
    let Some(content) = content else { return remove(&files.config_drive()) };
    let staging = files.0.join("config-drive");
    remove(&staging)?;
    create_folder(&staging).map_err(from_io("create", &staging))?;
    for (name, encoded) in content {
        if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(Error::invalid(format!("The config drive cannot hold a file named {name:?}.")));
        }
        let path = staging.join(name);
        let data = STANDARD.decode(encoded).map_err(Error::internal)?;
        let written = path.parent().map_or(Ok(()), create_folder).and_then(|()| fs::write(&path, data));
        written.map_err(from_io("write", &path))?;
    }
    disks::create(files, &files.config_drive(), |temporary| {
        let options = ["-quiet", "-r", "-J", "-input-charset", "utf-8", "-V", "config-2", "-o"];
        run(Command::new("genisoimage").args(options).arg(temporary).arg(&staging))
    })?;
    remove(&staging)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_cannot_leave_the_drive() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files(folder.path().join("guest"));
        let outside = folder.path().join("outside");
        for name in ["../../outside", outside.to_str().unwrap()] {
            let error = prepare(&files, Some(&[(name.into(), "AA==".into())].into())).unwrap_err();
            assert!(matches!(error, Error::Invalid(_)), "{error}");
            assert!(!outside.exists());
        }
    }
}
