# `make up` starts a store; `make test` does all that CI does; `make help` lists the rest.
SHELL := /bin/sh
.DEFAULT_GOAL := help
.PHONY: help packages build up down test lint unit soak docs clients swift-functional tempest guest backends fuzz cluster bench bench-peers bench-scale bench-cluster bench-services

# What `make up` passes on: make up ARGS="--data /srv/kodiak --devices 4"
ARGS ?=
BUILD_PACKAGES := git python3 build-essential pkg-config libclang-dev
TEST_PACKAGES := $(BUILD_PACKAGES) procps postgresql slapd python3-venv python3-dev libffi-dev qemu-utils \
	qemu-system-x86 busybox-static cpio e2fsprogs grub-pc-bin faketime
CLUSTER_PACKAGES := iproute2 nftables postgresql faketime
GUEST_PACKAGES := qemu-system-x86 busybox-static cpio e2fsprogs lvm2 thin-provisioning-tools nfs-common xfsprogs \
	qemu-utils qemu-system-common qemu-block-extra tgt
ENV := . scripts/env.sh;

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1	/p' $(MAKEFILE_LIST) | expand -t 20

packages:
	@scripts/packages $(BUILD_PACKAGES)

build: packages ## Build everything in release
	@scripts/build

up: build ## Start a store on this machine and print how to reach it
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak" up -d $(ARGS)

down: ## Stop it
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak" down $(ARGS)

test: ## Everything that CI runs, set-up included
	@scripts/packages $(TEST_PACKAGES) $(CLUSTER_PACKAGES) $(GUEST_PACKAGES)
	@date "+%T  build"
	@scripts/build --lib --bins --tests
	@date "+%T  unit"
	@$(MAKE) --no-print-directory unit
	@# Clients wait more than they compute.
	@date "+%T  clients, Swift, Tempest; lint, fuzz"
	@scripts/beside clients "swift-functional tempest" "lint fuzz"
	@date "+%T  cluster, guest"
	@$(MAKE) --no-print-directory cluster guest
	@date "+%T  done"

lint:
	@$(ENV) cargo fmt --all --check
	@$(ENV) cargo clippy --release --workspace --all-targets --locked -- -D warnings
	@$(ENV) RUSTDOCFLAGS="-D warnings" cargo doc --release --workspace --no-deps --locked --quiet

unit: build ## Unit, property and fault tests, those of services on SQLite and on PostgreSQL
	@# No test cuts the power of this server, and its syncs would keep those of the store waiting.
	@$(ENV) POSTGRES_OPTIONS="-c fsync=off" scripts/postgres scripts/unit

soak: ## Simulate other seeds than CI does until it is stopped (SOAK_FROM=100000)
	@$(ENV) scripts/soak $(SOAK_FROM)

clients: build ## Tests with the clients that people use
	@$(ENV) venv=$$(scripts/clients) && KODIAK="$$CARGO_TARGET_DIR/release/kodiak" \
		"$$venv/bin/python" -m pytest -q -n 3 --dist loadfile -p no:cacheprovider tests/clients

swift-functional: build ## OpenStack Swift's own functional tests, compared with the list of known results
	@$(ENV) KODIAK="$$CARGO_TARGET_DIR/release/kodiak" tests/swift/run

tempest: build ## Tempest's API tests of identity, images, volumes and the object store, compared with the list of known results
	@$(ENV) KODIAK="$$CARGO_TARGET_DIR/release/kodiak" tests/tempest/run

cluster: build ## Machines that are network namespaces: killed, paused, cut off, slow, wiped, replaced under load
	@scripts/packages $(CLUSTER_PACKAGES)
	@$(ENV) tests/cluster/run

guest: build ## Cut the power of virtual machines with the store and with LVM; mount shares
	@scripts/packages $(GUEST_PACKAGES)
	@$(ENV) cargo test --release --workspace --locked --quiet --test guest -- --ignored --nocapture
	@$(ENV) tests/guest/lvm "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) tests/guest/nfs "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) tests/volume/reflink "$$(scripts/test-binary kodiak_volume)"

backends: build ## Keep volumes on a real Ceph, by our own driver and by one of OpenStack Cinder; reach them by iSCSI
	@scripts/packages $(TEST_PACKAGES) tgt qemu-system-common qemu-block-extra
	@$(ENV) tests/volume/backends "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) scripts/postgres cargo test --release --workspace --locked --quiet --test api -- --ignored by_iscsi

fuzz: build ## Fuzz everything that reads untrusted bytes, with the same inputs each time or for FUZZ_SECONDS
	@$(ENV) scripts/fuzz

bench: build ## Measure this machine's figures
	@$(ENV) bench/run "$$CARGO_TARGET_DIR/release"

bench-peers: build ## Measure Swift, Garage, SeaweedFS and radosgw beside Kodiak (ARGS="--stores kodiak,garage")
	@scripts/packages python3-venv
	@$(ENV) bench/peers/run "$$CARGO_TARGET_DIR/release" $(ARGS)
	@$(ENV) bench/peers/ring "$$CARGO_TARGET_DIR/release"

bench-scale: build ## Measure listings, starts and memory with a million objects
	@$(ENV) bench/scale/run "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-services: build ## Identity beside Keystone; images and volumes beside Glance, qemu-nbd and restic
	@$(ENV) bench/identity/run "$$CARGO_TARGET_DIR/release"
	@$(ENV) bench/volume/run "$$CARGO_TARGET_DIR/release"

bench-cluster: build ## Three nodes on this machine beside one
	@scripts/packages iproute2
	@$(ENV) bench/cluster/run "$$CARGO_TARGET_DIR/release" $(ARGS)
