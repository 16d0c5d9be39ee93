use std::path::{Path, PathBuf};

/// The store's functions that change an object without the steps of the write path.
const LOW_LEVEL: &str = "archive assemble assemble_as commit commit_as delete_archived delete_as delete_null \
                         delete_null_with delete_object delete_version delete_version_with expire_current \
                         expire_marker expire_noncurrent forget link_interrupted restore unlink \
                         update_object upload assemble_in_mode commit_in_mode delete_in_mode \
                         restore_version update_metadata";
/// The code that changes users' objects, from the workspace's root.
const HANDLERS: [&str; 4] = [
    "proxy/src/s3",
    "proxy/src/swift",
    "object-plane/store/src/large",
    "node/src/control_plane/containers.rs",
];
const ALLOWED: [(&str, &str); 4] = [
    // Incomplete uploads and their parts are objects of hidden accounts.
    ("proxy/src/s3/multipart", "commit delete_object forget update_object upload"),
    ("proxy/src/s3/lifecycle/expire.rs", "delete_object update_object"),
    // So are the entries of the schedule.
    ("proxy/src/s3/lifecycle/schedule.rs", "commit delete_object upload"),
    // After `Write::prepare`.
    ("proxy/src/s3/multipart/complete.rs", "assemble_in_mode link_interrupted"),
];

fn files(path: PathBuf) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path];
    }
    std::fs::read_dir(path).unwrap().flat_map(|entry| files(entry.unwrap().path())).collect()
}

fn low_level_calls(source: &str) -> Vec<&'static str> {
    let code: String = source.split_whitespace().collect();
    let is_called = |name: &&str| {
        ["store.", "store.clone().", "Store::"]
            .iter()
            .any(|receiver| code.contains(&format!("{receiver}{name}(")))
    };
    LOW_LEVEL.split(' ').filter(is_called).collect()
}

#[test]
fn handlers_change_objects_only_through_the_write_path() {
    assert_eq!(low_level_calls("self.store\n    .commit_as(mode); write.commit(staged)"), ["commit_as"]);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut found = Vec::new();
    for file in HANDLERS.iter().flat_map(|handlers| files(root.join(handlers))) {
        let allowed = ALLOWED.iter().filter(|(place, _)| file.starts_with(root.join(place)));
        let allowed: Vec<&str> = allowed.flat_map(|(_, names)| names.split(' ')).collect();
        let calls = low_level_calls(&std::fs::read_to_string(&file).unwrap());
        let forbidden = calls.into_iter().filter(|name| !allowed.contains(name));
        found.extend(forbidden.map(|name| format!("{}: {name}", file.display())));
    }
    assert!(found.is_empty(), "use Store::begin_write or Store::remove_object instead of: {found:#?}");
}
