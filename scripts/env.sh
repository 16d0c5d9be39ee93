# Sourced from the repository root by the Makefile and the scripts. KODIAK_CACHE holds what clones can share:
# the RocksDB library, Python environments and Cargo tools.
export KODIAK_CACHE="${KODIAK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kodiak}"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}"
export PATH="$KODIAK_CACHE/tools/bin:$HOME/.cargo/bin:$PATH"

# The Cargo profile of the tests, and the folder with its programs.
export KODIAK_PROFILE="${KODIAK_PROFILE:-dev}"
export KODIAK_BUILT="$CARGO_TARGET_DIR/$KODIAK_PROFILE"
[ "$KODIAK_PROFILE" != dev ] || KODIAK_BUILT=$CARGO_TARGET_DIR/debug

# Cargo's own default also follows a container's CPU quota, so it stays unless memory is short.
if [ -z "${CARGO_BUILD_JOBS:-}" ] && [ "$(scripts/jobs)" -lt "$(nproc)" ]; then
    CARGO_BUILD_JOBS=$(scripts/jobs)
    export CARGO_BUILD_JOBS
fi

# RocksDB takes minutes to compile, and Cargo would do it again whenever features or flags change.
# What was compiled once is kept by version and linked from then on (scripts/rocksdb).
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
export ROCKSDB_LIB_DIR="$KODIAK_CACHE/librocksdb-$rocksdb_version-portable" ROCKSDB_STATIC=1
