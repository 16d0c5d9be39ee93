//! The table of who may import whom, and the licences of what we link, held by `cargo metadata`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Crate, and which of ours it may import.
const ALLOWED: [(&str, &[&str]); 32] = [
    ("kodiak-fs", &[]),
    ("kodiak-ring", &["kodiak-fs"]),
    ("kodiak-auth", &[]),
    ("kodiak-listener", &[]),
    ("kodiak-resources", &[]),
    ("kodiak-storage-api", &["kodiak-fs", "kodiak-resources", "kodiak-ring"]),
    ("kodiak-storage-node", &["kodiak-fs", "kodiak-ring", "kodiak-storage-api"]),
    ("kodiak-cluster", &["kodiak-fs", "kodiak-listener", "kodiak-ring", "kodiak-storage-api"]),
    ("kodiak-store", &["kodiak-auth", "kodiak-listener", "kodiak-ring", "kodiak-storage-api"]),
    ("kodiak-aws", &["kodiak-store"]),
    ("kodiak-transfer", &["kodiak-aws", "kodiak-storage-api", "kodiak-store"]),
    ("kodiak-iam", &["kodiak-auth", "kodiak-aws", "kodiak-listener", "kodiak-storage-api", "kodiak-store"]),
    (
        "kodiak-proxy",
        &[
            "kodiak-auth",
            "kodiak-aws",
            "kodiak-iam",
            "kodiak-listener",
            "kodiak-ring",
            "kodiak-storage-api",
            "kodiak-store",
            "kodiak-transfer",
        ],
    ),
    ("kodiak-sql", &["kodiak-auth", "kodiak-listener"]),
    ("kodiak-blocks", &["kodiak-auth", "kodiak-listener", "kodiak-sql"]),
    ("kodiak-service", &["kodiak-auth", "kodiak-blocks", "kodiak-listener", "kodiak-sql"]),
    ("kodiak-identity", &["kodiak-auth", "kodiak-listener", "kodiak-service"]),
    ("kodiak-image", &["kodiak-listener", "kodiak-service"]),
    ("kodiak-volume", &["kodiak-fs", "kodiak-auth", "kodiak-blocks", "kodiak-service"]),
    ("kodiak-host", &["kodiak-fs", "kodiak-listener"]),
    ("kodiak-postgres", &["kodiak-fs", "kodiak-host", "kodiak-listener"]),
    ("kodiak-network", &["kodiak-host", "kodiak-service"]),
    ("kodiak-tunnel", &["kodiak-blocks", "kodiak-host", "kodiak-sql"]),
    (
        "kodiak-compute",
        &["kodiak-fs", "kodiak-auth", "kodiak-host", "kodiak-listener", "kodiak-service", "kodiak-tunnel"],
    ),
    ("kodiak-launch", &[]),
    ("kodiak-dashboard", &["kodiak-auth", "kodiak-launch", "kodiak-listener", "kodiak-service"]),
    (
        "kodiak-adapters",
        &[
            "kodiak-auth",
            "kodiak-listener",
            "kodiak-proxy",
            "kodiak-service",
            "kodiak-storage-api",
            "kodiak-storage-node",
        ],
    ),
    (
        "kodiak-node",
        &[
            "kodiak-adapters",
            "kodiak-auth",
            "kodiak-cluster",
            "kodiak-compute",
            "kodiak-dashboard",
            "kodiak-fs",
            "kodiak-host",
            "kodiak-identity",
            "kodiak-image",
            "kodiak-launch",
            "kodiak-listener",
            "kodiak-network",
            "kodiak-postgres",
            "kodiak-proxy",
            "kodiak-ring",
            "kodiak-service",
            "kodiak-storage-api",
            "kodiak-storage-node",
            "kodiak-volume",
        ],
    ),
    (
        "kodiak",
        &[
            "kodiak-auth",
            "kodiak-cluster",
            "kodiak-compute",
            "kodiak-dashboard",
            "kodiak-host",
            "kodiak-identity",
            "kodiak-image",
            "kodiak-launch",
            "kodiak-listener",
            "kodiak-network",
            "kodiak-node",
            "kodiak-proxy",
            "kodiak-ring",
            "kodiak-service",
            "kodiak-storage-api",
            "kodiak-storage-node",
            "kodiak-volume",
        ],
    ),
    (
        "kodiak-tests",
        &[
            "kodiak-auth",
            "kodiak-cluster",
            "kodiak-proxy",
            "kodiak-ring",
            "kodiak-service",
            "kodiak-storage-api",
            "kodiak-storage-node",
        ],
    ),
    ("kodiak-features", &["kodiak-compute", "kodiak-node", "kodiak-tests"]),
    (
        "kodiak-bench",
        &["kodiak-listener", "kodiak-proxy", "kodiak-ring", "kodiak-storage-api", "kodiak-storage-node"],
    ),
];

#[test]
fn crates_import_only_what_they_may() -> Result<()> {
    let metadata = metadata(&["--no-deps"])?;
    let packages = metadata["packages"].as_array().context("packages")?;
    assert_eq!(packages.len(), ALLOWED.len(), "the table lists every crate");
    for package in packages {
        let name = package["name"].as_str().context("a name")?;
        let (_, allowed) = ALLOWED.iter().find(|(listed, _)| *listed == name).context(name.to_owned())?;
        let dependencies = package["dependencies"].as_array().context("dependencies")?;
        let ours: BTreeSet<&str> = dependencies
            .iter()
            // Compute's tests run the services that it calls.
            .filter(|dependency| name != "kodiak-compute" || dependency["kind"] != "dev")
            .filter_map(|dependency| dependency["name"].as_str())
            .filter(|name| name.starts_with("kodiak"))
            .collect();
        assert!(ours.iter().all(|used| allowed.contains(used)), "{name} imports {ours:?}");
    }
    Ok(())
}

#[test]
fn make_up_fully_optimises_the_path_of_an_object_and_of_a_guests_io() -> Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let manifest = fs::read_to_string(folder.join("Cargo.toml"))?;
    let (_, release) = manifest.split_once("[profile.release]").context("the release profile")?;
    assert!(!release.contains("opt-level"), "packages are optimised throughout");

    let lowered = fs::read_to_string(folder.join(".cargo/up.toml"))?;
    let is_lowered = |name: &str| lowered.lines().any(|line| line.starts_with(&format!("kodiak-{name}.")));
    assert!(is_lowered("dashboard"), "the file has another format");
    for name in [
        "adapters",
        "auth",
        "aws",
        "blocks",
        "iam",
        "image",
        "listener",
        "proxy",
        "resources",
        "ring",
        "sql",
        "storage-api",
        "storage-node",
        "store",
        "transfer",
        "tunnel",
    ] {
        assert!(!is_lowered(name), "{name}");
    }
    Ok(())
}

#[test]
fn checking_one_crate_selects_the_features_of_the_workspace() -> Result<()> {
    let workspace = features("--workspace")?;
    let selected = features("--package=kodiak-features")?;

    let different: Vec<&String> = selected.difference(&workspace).collect();
    assert!(selected.len() > 100, "{selected:?}");
    assert!(
        different.is_empty(),
        "add dependencies to tests/features/Cargo.toml: {different:#?} lack features"
    );
    Ok(())
}

/// Each package that the selection compiles for its tests, with its enabled features.
fn features(selection: &str) -> Result<BTreeSet<String>> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--prefix=none", "--format={p} {f}", selection])
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout)?;
    Ok(tree.lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect())
}

#[test]
fn everything_we_link_has_a_licence_that_deny_toml_allows() -> Result<()> {
    let text = std::fs::read_to_string("../deny.toml")?;
    let policy: Value = toml::from_str(&text)?;
    let allowed = policy["licenses"]["allow"].as_array().context("licenses.allow")?;
    let allowed: BTreeSet<&str> = allowed.iter().filter_map(Value::as_str).collect();
    let exceptions = policy["licenses"]["exceptions"].as_array().context("licenses.exceptions")?;
    // What other platforms need is not downloaded here.
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let metadata = metadata(&["--filter-platform", &platform])?;
    for package in metadata["packages"].as_array().context("packages")? {
        let name = package["name"].as_str().context("a name")?;
        let licence = package["license"].as_str().with_context(|| format!("{name} states no licence"))?;
        let expression = spdx::Expression::parse_mode(licence, spdx::ParseMode::LAX)?;
        let permitted = expression.evaluate(|needed| allowed.contains(needed.to_string().as_str()))
            || exceptions
                .iter()
                .any(|exception| exception["crate"] == name && exception["allow"][0] == licence);
        assert!(permitted, "{name} is under {licence}");
    }
    Ok(())
}

fn metadata(options: &[&str]) -> Result<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--locked"])
        .args(options)
        .output()?;
    serde_json::from_slice(&output.stdout)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}
