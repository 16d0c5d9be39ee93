//! A package needs a target. `scripts/check` does not select this one.

fn main() {}
