//! Records the commit for `kodiak version`. Without a repository, `KODIAK_COMMIT` names it.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    // An unpacked source archive may be inside another project's repository.
    let output = Command::new("git").arg("--git-dir=../.git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-env-changed=KODIAK_COMMIT");
    let commit = std::env::var("KODIAK_COMMIT").ok().filter(|given| !given.is_empty()).or_else(|| {
        let files = ["HEAD", "logs/HEAD"].map(|name| git(&["rev-parse", "--git-path", name]));
        for file in files.into_iter().flatten().filter(|file| Path::new(file).exists()) {
            println!("cargo::rerun-if-changed={file}");
        }
        git(&["rev-parse", "--verify", "--short=10", "HEAD"])
    });
    println!("cargo::rustc-env=KODIAK_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown commit"));

    // For scripts/standalone. The same flag in RUSTFLAGS would recompile every dependency.
    println!("cargo::rerun-if-env-changed=KODIAK_PACK_RELOCATIONS");
    if std::env::var_os("KODIAK_PACK_RELOCATIONS").is_some() {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
