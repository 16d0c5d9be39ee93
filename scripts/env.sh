# Sourced from the repository root by the Makefile and the scripts. KODIAK_CACHE holds what clones can share:
# the RocksDB library, Python environments and Cargo tools.
export KODIAK_CACHE="${KODIAK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kodiak}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}"
export PATH="$KODIAK_CACHE/tools/bin:$HOME/.cargo/bin:$PATH"

# RocksDB takes minutes to compile, and Cargo would do it again whenever features or flags change.
# What was compiled once is kept by version and linked from then on (scripts/rocksdb).
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
export ROCKSDB_LIB_DIR="$KODIAK_CACHE/librocksdb-$rocksdb_version-portable" ROCKSDB_STATIC=1
