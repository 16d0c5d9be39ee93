//! The file of `--object-list`, which carries objects from one invocation to the next.
//!
//! Each line has the number and the generation of one object, in order of number.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;

use super::content::Object;

/// A missing file is an empty list.
pub fn read(path: &Path) -> anyhow::Result<Vec<Object>> {
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let invalid = |line: &str| format!("invalid line {line:?} in {}: expected two numbers", path.display());
    text.lines().map(|line| parse(line).with_context(|| invalid(line))).collect()
}

/// Replaces the file.
pub fn write(path: &Path, objects: &[Object]) -> anyhow::Result<()> {
    let mut objects = objects.to_vec();
    objects.sort_unstable_by_key(|object| object.number);
    let lines: Vec<String> =
        objects.iter().map(|object| format!("{} {}\n", object.number, object.generation)).collect();
    std::fs::write(path, lines.concat()).with_context(|| format!("cannot write {}", path.display()))
}

fn parse(line: &str) -> Option<Object> {
    let (number, generation) = line.split_once(' ')?;
    Some(Object { number: number.parse().ok()?, generation: generation.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_back_in_order() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("objects");
        assert!(read(&path).unwrap().is_empty());
        let objects = [Object { number: 7, generation: 1 }, Object { number: 2, generation: 9 }];
        write(&path, &objects).unwrap();
        assert_eq!(read(&path).unwrap(), [objects[1], objects[0]]);
        std::fs::write(&path, "7\n").unwrap();
        assert!(read(&path).is_err());
    }
}
