# `make up` starts Kodiak, `make test` runs the gate, `make help` lists the rest.
SHELL := /bin/sh
.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z][a-z0-9-]*\):.*/\1/p' Makefile)

# Arguments for the target's command: make up ARGS="--data /srv/kodiak --devices 4"
ARGS ?=
BUILD_PACKAGES := git python3 build-essential pkg-config clang libclang-dev libvirt-dev
TEST_PACKAGES := $(BUILD_PACKAGES) procps postgresql slapd python3-venv python3-dev libffi-dev qemu-utils faketime iproute2
TEST_PACKAGES += libarchive-tools
# The tests of the network back ends.
NETWORK_PACKAGES := busybox-static dnsmasq-base netconfd openssh-client openssh-server python3-os-ken
# What servers need at run time. ovmf and swtpm are only for images that ask for UEFI or a TPM.
SERVER_PACKAGES := iproute2 nftables ethtool slirp4netns openvswitch-switch ovn-central ovn-host libvirt-daemon \
	libvirt-daemon-driver-qemu qemu-system-x86 ovmf qemu-utils genisoimage e2fsprogs curl ca-certificates
SERVER_PACKAGES += swtpm swtpm-tools
CLOUD_PACKAGES := $(SERVER_PACKAGES) python3-venv openssh-client libvirt-clients
BOOT_PACKAGES := qemu-system-x86 busybox-static cpio e2fsprogs
CLUSTER_PACKAGES := iproute2 nftables postgresql faketime
FAILOVER_PACKAGES := iproute2 nftables e2fsprogs procps python3-venv qemu-utils postgresql patroni etcd-server python3-etcd
GUEST_PACKAGES := $(BOOT_PACKAGES) lvm2 thin-provisioning-tools nfs-common xfsprogs \
	qemu-utils qemu-system-common qemu-block-extra tgt
# The prometheus package has promtool.
OPERATOR_PACKAGES := prometheus pgbouncer strace time haproxy btrfs-progs e2fsprogs xfsprogs
# What the test of the Debian package needs.
INSTALL_PACKAGES := dpkg-dev adduser systemd man-db zsh fish
# The client tests in the gate, by file in tests/clients.
SMOKE := s3_model s3_options s3_operations boto3 bad_s3 minio swiftclient cross_api memory swift_features \
	symlinks encryption versioning identity_sdk keystone_users images volumes metrics commands https acls
SMOKE += notifications archives saved_files quotas s3_details https_services
SMOKE += object_lock bucket_logging lifecycle write_path
SMOKE += bucket_policy cors website image_schemas
SMOKE += iam sts identity_policies import_users rewind
FAILOVER_SMOKE := lose-both:primary:long,isolate:synchronous:short,power-cut:primary:short,refuse-inbound:primary:long
EMULATED := boto3 minio swiftclient cross_api encryption versioning erasure
COMPATIBILITY := POSTGRES_OPTIONS="-c fsync=off" scripts/postgres scripts/pytest tests/upgrade tests/interface/test_interface.py
# These suites compute for so long that an optimised build pays. KODIAK_PROFILE=dev saves that build.
test-all dev-long unit-all histories soak cluster remote-stores rolling-upgrade: export KODIAK_PROFILE ?= long
# Leaves most of the control plane unoptimised, for a shorter build.
AS_UP := --config .cargo/up.toml
# These show whether a request passes through an unoptimised crate.
request-cost bench-up: UP ?= 1
ENV := . scripts/env.sh;
TEST_ENV := $(ENV) export KODIAK="$${KODIAK:-$$KODIAK_BUILT/kodiak}";

help: ## List the targets
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z][a-z0-9-]*:.*## / { printf "  %-19s%s\n", $$1, $$2 }' Makefile

##@ Run Kodiak

up: server ## Build and start Kodiak on this machine, and print its credentials
	@[ "$$(uname -m)" != x86_64 ] || scripts/packages $(SERVER_PACKAGES) || echo "Warning: some packages are missing. Run kodiak doctor to see which." >&2
	@scripts/novnc "$$(scripts/data-folder $(ARGS))/novnc" || echo "Warning: noVNC is missing, so consoles will not open in a browser." >&2
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak" up -d $(ARGS)

demo: up ## Boot a server, log in, attach a volume, and store a snapshot and a backup
	@scripts/packages $(CLOUD_PACKAGES)
	@$(ENV) KODIAK="$$CARGO_TARGET_DIR/release/kodiak" scripts/demo "$$(scripts/data-folder $(ARGS))"

down: ## Stop Kodiak and its servers
	@$(ENV) [ -x "$$CARGO_TARGET_DIR/release/kodiak" ] || $(MAKE) --no-print-directory server
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak" down $(ARGS)

##@ Change it

check: nextest ## Lint and test one crate: make check CRATE=proxy
	@scripts/packages $(TEST_PACKAGES) $(if $(filter compute host network,$(CRATE:/=)),$(SERVER_PACKAGES) $(NETWORK_PACKAGES))
	@scripts/check "$(CRATE)" $(ARGS)

test: dev ## Run the gate: the Rust tests, and every service through its real clients
	@scripts/suites unit smoke cloud-smoke dashboard-smoke

affected: ## Name the suites that your changes touch, or those since a revision: make affected SINCE=origin/main
	@scripts/affected $(or $(SINCE),HEAD)

test-all: ## Run every suite that has not passed on these files yet. SINCE=REVISION selects as `make affected` does
	@$(ENV) suites=$$(scripts/affected $(SINCE)) && echo Suites: $$suites && scripts/suites --resume $$suites

##@ Build

server: ## Build only kodiak, as `make up` does
	@echo "Building kodiak. The first build takes 20 to 40 minutes on two cores; later builds reuse it."
	@scripts/packages $(BUILD_PACKAGES)
	@scripts/build $(AS_UP) --bin kodiak

build: packages ## Build kodiak and kodiak-bench as in the package. UP=1 builds as `make up` does, and PGO=1 as in the tarball
	@scripts/build $(if $(UP),$(AS_UP)) $(if $(PGO),--bin kodiak-bench && scripts/standalone --pgo)

dev: ## Build the binaries and all tests
	@scripts/packages $(TEST_PACKAGES)
	@$(ENV) scripts/cargo-build --profile "$$KODIAK_PROFILE" --workspace --lib --bins --tests

# Not a prerequisite on dev, which make would build only once, in the first goal's profile.
dev-long: ## Build the same in the profile of the long suites
	@$(MAKE) --no-print-directory dev

package: packages ## Build a Debian package in target/debian
	@scripts/packages dpkg-dev
	@scripts/build --bin kodiak
	@$(ENV) scripts/package "$$CARGO_TARGET_DIR/release/kodiak" "$$CARGO_TARGET_DIR/debian"

standalone: packages ## Build a binary that needs no libvirt in target/standalone
	@scripts/standalone

image: standalone ## Build the container image in target/image.tar.gz
	@$(ENV) scripts/image "$$CARGO_TARGET_DIR/image.tar.gz"

release: packages ## Build the package, the tarball, the image and the chart in target/dist, with checksums
	@scripts/packages dpkg-dev
	@scripts/release

docs: ## Build the manual as a searchable book in target/book
	@scripts/packages git python3 build-essential
	@scripts/cargo-tool mdbook 0.5.2
	@$(ENV) scripts/book "$$CARGO_TARGET_DIR"

packages: ## Install the packages that a build needs
	@scripts/packages $(BUILD_PACKAGES)

nextest: packages ## Install the test runner, unless it is on the PATH
	@scripts/cargo-tool cargo-nextest 0.9.143

##@ Parts of `make test`

unit: dev nextest ## Run the gate's Rust tests (ARGS="-E 'package(kodiak-volume)'")
	@scripts/packages $(SERVER_PACKAGES) $(NETWORK_PACKAGES)
	@scripts/nextest default $(ARGS)

smoke: dev ## Test each service briefly with real clients
	@scripts/pytest -n 2 --dist loadfile $(SMOKE:%=tests/clients/test_%.py) tests/scripts

cloud-smoke: dev ## Run the demo against a temporary cloud, with a real guest
	@scripts/packages $(CLOUD_PACKAGES)
	@tests/cloud/run tests/cloud/test_demo.py

dashboard-smoke: dev ## Log in to the dashboard and open each section in Chromium
	@tests/dashboard/run tests/dashboard/test_smoke.py

##@ What .ci/run adds

ci: ## Run the checks that CI adds to the gate
	@scripts/suites lint compatibility operator-smoke mistakes-smoke failover-smoke

lint: dev ## Run rustfmt, clippy, ruff, mypy, eslint and tsc
	@$(ENV) cargo fmt --all --check
	@$(ENV) cargo clippy --workspace --all-targets --locked -- -D warnings
	@scripts/lint-python
	@scripts/lint-dashboard

compatibility: dev ## Check that released data, commands and routes still work
	@$(COMPATIBILITY) -m "not long"

operator-smoke: dev ## Test the operator's commands briefly, on loopback
	@scripts/packages $(OPERATOR_PACKAGES)
	@scripts/postgres scripts/pytest -n 2 -m "not long" tests/operator

mistakes-smoke: dev ## Check that a wrong placement key, an edited erasure code and an older segment destroy nothing
	@tests/mistakes/run tests/mistakes/test_smoke.py

failover-smoke: dev ## Take the database's machines from a cloud of three, and check its history (needs root)
	@scripts/packages $(FAILOVER_PACKAGES)
	@KODIAK_SERVERS=0 KODIAK_FAULTS=$(FAILOVER_SMOKE) tests/failover/run tests/failover -k "not external and not debian13 and not test_managed_database"

##@ Parts of `make test-all`

rustdoc: dev ## Build the API documentation, and fail on a broken link
	@$(ENV) RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --quiet
	@$(ENV) RUSTDOCFLAGS="-D warnings" cargo doc -p kodiak-node -p kodiak-features --lib --no-deps --locked --quiet --document-private-items

book: docs ## Check that the book has every page of the manual, and that its links and images work
	@scripts/packages python3-venv
	@scripts/pytest tests/book

licenses: ## Check the licences and sources of all dependencies
	@scripts/cargo-tool cargo-deny 0.19.0
	@$(ENV) cargo deny --locked check licenses sources

unit-all: dev-long nextest ## Run all Rust tests, with every simulation seed and crash round
	@scripts/packages $(SERVER_PACKAGES) $(NETWORK_PACKAGES)
	@KODIAK_LONG_TESTS=1 scripts/nextest all $(ARGS)

compatibility-all: dev ## Also read released clusters, restore released kits and checkpoints, and reindex and convert released data
	@$(COMPATIBILITY)

public-api: dev ## Check that the public Rust items of the last release are unchanged
	@scripts/pytest tests/interface/test_public_api.py

request-cost: build ## Compare the instructions and allocations of PUTs, GETs and a volume's flush with recorded counts
	@scripts/packages valgrind strace python3-venv qemu-utils
	@$(ENV) KODIAK="$$CARGO_TARGET_DIR/release/kodiak" scripts/pytest tests/performance

clients: dev ## Run all tests with real clients
	@scripts/packages $(BOOT_PACKAGES) grub-pc-bin nginx qemu-user restic
	@scripts/pytest -n 3 --dist loadfile tests/clients tests/scripts

operator: dev ## Test installation, growth, roles and database failures (the package tests need root)
	@scripts/packages $(OPERATOR_PACKAGES) $(INSTALL_PACKAGES) $(SERVER_PACKAGES)
	@scripts/postgres scripts/pytest -n 2 --dist loadfile tests/operator

mistakes: dev ## Make each file, setting and database wrong on one node, and check that nothing is lost (ARGS="-k placement")
	@tests/mistakes/run-all $(ARGS)

server-test: build ## Install the package on an emulated Debian server with systemd and KVM (needs root)
	@scripts/packages $(TEST_PACKAGES) $(CLOUD_PACKAGES) dpkg-dev dnsmasq-base
	@tests/server/run tests/server

container: image ## Run the image and the Helm chart's pods with podman (needs root)
	@tests/container/run tests/container

kubernetes: ## Install, restart, upgrade and grow the Helm chart on a real Kubernetes (needs root)
	@tests/kubernetes/preflight
	@[ -n "$(KODIAK)" ] || $(MAKE) --no-print-directory image
	@released=$${KODIAK_RELEASED:-$$(scripts/released-binary 129f0471)} && \
		KODIAK_RELEASED=$$released tests/kubernetes/run tests/kubernetes $(ARGS)

publishing: ## Check the release workflows, and push an image and the chart to a local registry (needs root)
	@tests/release/run tests/release $(ARGS)

applications: dev ## Run restic, pgBackRest, a container registry, Terraform's AWS provider, Delta Lake and other applications
	@tests/applications/run tests/applications

remote-stores: dev-long ## Test imports, replication and checkpoints with Ceph RGW, Garage and SeaweedFS (ARGS="-k 'not large'")
	@tests/remotes/run tests/remotes $(ARGS)

hypervisor: dev nextest ## Test the host's daemons and every hypervisor command with real guests
	@scripts/packages $(CLOUD_PACKAGES) $(NETWORK_PACKAGES) libvirt-daemon-system mtools
	@scripts/isolated scripts/ignored-tests 'binary(network_api) & test(linuxbridge::)'
	@scripts/isolated scripts/ignored-tests 'package(kodiak-host)' --test-threads 1
	@image=$$(scripts/guest-image) && KODIAK_GUEST_IMAGE=$$image \
		scripts/isolated scripts/ignored-tests 'package(kodiak-compute) & test(hypervisor::) - test(xen_keeps)'

cloud: dev ## Run all tests with real guests: isolation, restarts, random kills and cloud-init
	@scripts/packages $(CLOUD_PACKAGES)
	@tests/cloud/run --debian tests/cloud

hosts: dev ## Test migration, evacuation and random kills on three hosts in network namespaces (needs root)
	@scripts/packages $(CLOUD_PACKAGES) patroni etcd-server python3-etcd iputils-arping
	@tests/hosts/run

failover: dev ## Inject 200 faults into a cloud of three machines, and check its history (needs root; ARGS="-k managed")
	@scripts/packages $(FAILOVER_PACKAGES)
	@usr=$$(tests/failover/debian13) && KODIAK_DEBIAN13=$$usr tests/failover/run tests/failover $(ARGS)

setup-test: dev ## Create, grow and repair clouds with `kodiak setup`, on machines in namespaces (needs root)
	@scripts/packages $(CLOUD_PACKAGES) $(FAILOVER_PACKAGES) faketime dnsmasq-base busybox-static
	@image=$$(scripts/guest-image) && KODIAK_GUEST_IMAGE=$$image tests/failover/run tests/setup $(ARGS)

dashboard: dev ## Test every flow of the dashboard in Chromium, a real guest's console, and Horizon
	@scripts/packages $(CLOUD_PACKAGES) $(FAILOVER_PACKAGES) rclone
	@tests/dashboard/run --guest --horizon tests/dashboard

swift-functional: dev ## Run OpenStack Swift's functional tests and compare with the known results
	@$(TEST_ENV) tests/swift/run

keystone: dev ## Test Swift, S3, images and volumes beside OpenStack Keystone
	@scripts/packages $(SERVER_PACKAGES)
	@tests/keystone/run tests/keystone

tempest: dev ## Run Tempest's API tests and compare with the known results
	@scripts/packages $(SERVER_PACKAGES)
	@$(TEST_ENV) tests/tempest/run

scenarios: dev ## Run Tempest's scenario tests with real guests (needs root)
	@scripts/packages $(CLOUD_PACKAGES) iputils-ping
	@$(TEST_ENV) tests/tempest/run --guests

cluster: dev-long ## Inject faults into a loaded cluster in network namespaces (needs root)
	@scripts/packages $(CLUSTER_PACKAGES)
	@$(ENV) tests/cluster/run

histories: dev-long nextest ## Check 100,000 S3 and Swift operations with kills, pauses, partitions and disk faults
	@scripts/isolated scripts/ignored-tests 'binary(e2e) & test(histories::)' --no-capture

guest: dev nextest ## Test power loss, LVM and NFS in QEMU guests (needs root)
	@scripts/packages $(GUEST_PACKAGES)
	@scripts/ignored-tests 'binary(guest)' --no-capture
	@$(ENV) tests/guest/lvm "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) tests/guest/nfs "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) tests/volume/reflink "$$(scripts/test-binary kodiak_volume)"

fuzz: dev ## Fuzz the parsers with a fixed seed, or for FUZZ_SECONDS
	@$(ENV) scripts/fuzz

##@ Other tests

container-compile: ## Build the image from the Dockerfile's compile stage with podman, and test it (needs root)
	@tests/container/compile

rolling-upgrade: dev-long ## Upgrade a loaded cluster of each release, built from git history (needs root)
	@scripts/packages $(CLUSTER_PACKAGES) $(CLOUD_PACKAGES) $(FAILOVER_PACKAGES) haproxy busybox-static
	@released=$$(scripts/released-binary 54fd64a) && KODIAK_RELEASED=$$released tests/cluster/run tests/cluster/from_release.py
	@released=$$(scripts/released-binary e5b74ca) && KODIAK_RELEASED=$$released tests/cluster/run tests/cluster/versions_from_release.py
	@released=$$(scripts/released-binary e5b74ca) && KODIAK_RELEASED=$$released scripts/postgres scripts/pytest tests/operator/volumes_from_release.py
	@released=$$(scripts/released-binary e5b74ca) && KODIAK_RELEASED=$$released tests/cloud/run tests/cloud/guests_from_release.py
	@released=$$(scripts/released-binary 0fd5afce) && KODIAK_RELEASED=$$released tests/cluster/run tests/cluster/versions_from_release.py
	@released=$$(scripts/released-binary 0fd5afce) && KODIAK_RELEASED=$$released scripts/postgres scripts/pytest tests/operator/fail_back_from_release.py
	@released=$$(scripts/released-binary 0fd5afce) && KODIAK_RELEASED=$$released scripts/pytest tests/operator/restarts_from_release.py tests/operator/apply_from_release.py::test_the_file_waits_for_the_last_old_member tests/operator/root_key_from_release.py tests/operator/watching_from_release.py tests/operator/classes_from_release.py tests/operator/moves_from_release.py
	@released=$$(scripts/released-binary 129f0471) && KODIAK_RELEASED=$$released scripts/pytest tests/operator/checksums_from_release.py
	@released=$$(scripts/released-binary 0fd5afce) && KODIAK_RELEASED=$$released scripts/postgres scripts/pytest tests/operator/server_disks_from_release.py
	@released=$$(scripts/released-binary 129f0471) && KODIAK_RELEASED=$$released tests/cluster/run tests/cluster/versions_from_release.py
	@released=$$(scripts/released-binary 129f0471) && KODIAK_RELEASED=$$released tests/hosts/run tests/hosts/gateways_from_release.py
	@released=$$(scripts/released-binary 129f0471) && KODIAK_RELEASED=$$released scripts/pytest tests/operator/restarts_from_release.py tests/operator/apply_from_release.py::test_old_and_new_members_share_the_file tests/operator/placement_key_from_release.py tests/operator/settings_from_release.py

arm64: packages ## Cross-compile for ARM64, and run the store's client tests under qemu-user
	@binary=$$(scripts/cross-arm64) && KODIAK_ARM64=$$binary KODIAK=$$PWD/tests/clients/emulated \
		scripts/pytest -n 2 --dist loadfile $(EMULATED:%=tests/clients/test_%.py)

backends: dev nextest ## Test volumes on Ceph and GlusterFS, through Cinder drivers and over iSCSI (needs root)
	@scripts/packages tgt qemu-system-common qemu-block-extra glusterfs-server
	@$(ENV) scripts/isolated tests/volume/gluster "$$(scripts/test-binary kodiak_volume)"
	@$(ENV) tests/volume/backends "$$(scripts/test-binary kodiak_volume)"
	@scripts/postgres scripts/ignored-tests 'binary(api) & test(by_iscsi)'

xen: dev ## Test the Xen driver in an emulated Xen host (needs root)
	@scripts/packages $(CLOUD_PACKAGES) mmdebstrap
	@$(ENV) tests/guest/xen "$$(scripts/test-binary kodiak_compute)"

advisories: ## Check the dependencies against the RustSec database (needs the internet)
	@scripts/cargo-tool cargo-deny 0.19.0
	@$(ENV) cargo deny --locked check advisories

soak: dev-long nextest ## Run the simulation with new seeds until stopped (SOAK_FROM=100000)
	@$(ENV) scripts/soak $(SOAK_FROM)

##@ Benchmarks

bench: build ## Measure this machine's figures
	@$(ENV) bench/run "$$CARGO_TARGET_DIR/release"

bench-build: packages ## Compare the first builds of `make up` and `make test` with those of another commit (BEFORE=COMMIT)
	@bench/build/fresh.py $(or $(BEFORE),129f0471)

bench-up: ## Compare tokens, S3 with identity's keys and pages in the build of `make up` with another (BEFORE=OTHER-KODIAK)
	@[ -x "$(BEFORE)" ] || { echo "Name the program to compare with: make bench-up BEFORE=OTHER-KODIAK" >&2; exit 2; }
	@$(MAKE) --no-print-directory build UP=$(UP)
	@scripts/packages $(CLOUD_PACKAGES) wrk
	@$(ENV) scripts/isolated bench/compute/compare.py "$$CARGO_TARGET_DIR/release" "$(BEFORE)" $(ARGS)

bench-peers: build ## Measure MinIO, Garage, SeaweedFS and nginx beside Kodiak: one node, three nodes, encrypted, real clients, floods (BEFORE=OTHER-KODIAK)
	@scripts/packages python3-venv openssl
	@$(ENV) bench/peers/run "$$CARGO_TARGET_DIR/release" $(if $(BEFORE),--before "$(BEFORE)") $(ARGS)
	@$(ENV) bench/peers/ring "$$CARGO_TARGET_DIR/release"
	@$(MAKE) --no-print-directory --assume-old=build bench-fairness ARGS=

bench-fairness: build ## Measure only a quiet client's latency beside floods (BEFORE=OTHER-KODIAK)
	@scripts/packages postgresql
	@$(ENV) scripts/postgres bench/peers/fairness.py "$$CARGO_TARGET_DIR/release" $(if $(BEFORE),--before "$(BEFORE)") $(ARGS)

bench-erasure: build ## Measure 4+2 on six devices beside MinIO, with a disk missing, and on simulated spinning disks
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak-bench" micro spinning
	@$(ENV) bench/peers/run "$$CARGO_TARGET_DIR/release" --stores kodiak-disks,kodiak-degraded,minio-ec \
		--loads put,first-get,get --sizes 4KiB,1MiB,64MiB $(ARGS)

bench-mixed: build ## Measure the SSD class beside saturated, simulated spinning disks, and a bucket's move between such disks
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak-bench" micro mixed $(ARGS)
	@$(ENV) "$$CARGO_TARGET_DIR/release/kodiak-bench" micro move $(MOVE_ARGS)

bench-cores: build ## Compare the small-object rate on two cores with that on one
	@$(ENV) bench/scale/cores.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-scale: build ## Measure listings, starts and memory with a million objects
	@$(ENV) bench/scale/run "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-growth: build ## Compare ten million objects with one million
	@scripts/packages wrk
	@$(ENV) bench/scale/growth.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-idle: build ## Compare the background cost of idle clusters of different sizes
	@$(ENV) bench/scale/idle.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-status: build ## Compare the cost of `kodiak status` at ten times the objects
	@$(ENV) bench/scale/status.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-services: build ## Identity beside Keystone; images and volumes beside Glance, qemu-nbd and restic
	@$(ENV) bench/identity/run "$$CARGO_TARGET_DIR/release"
	@$(ENV) bench/identity/timing "$$CARGO_TARGET_DIR/release"
	@$(ENV) bench/volume/run "$$CARGO_TARGET_DIR/release"

bench-disks: build ## Measure a volume on three nodes beside Ceph RBD (ARGS="--before OTHER-KODIAK")
	@scripts/packages postgresql fio
	@$(ENV) scripts/postgres "$$(scripts/clients)/bin/python" bench/volume/replicated.py "$$CARGO_TARGET_DIR/release/kodiak" $(ARGS)

bench-node-disk: build ## Measure a volume on one node with 2+1 beside qemu-nbd, and beside a larger one with 100 snapshots (ARGS="--before OTHER-KODIAK")
	@scripts/packages fio qemu-utils
	@$(ENV) "$$(scripts/clients)/bin/python" bench/volume/one_node.py "$$CARGO_TARGET_DIR/release/kodiak" $(ARGS)

bench-projects: build ## Compare creates and lists in projects of 1,000 and 10,000 resources
	@scripts/packages postgresql
	@$(ENV) bench/volume/project_size.py "$$CARGO_TARGET_DIR/release" $(ARGS)
	@$(ENV) scripts/postgres bench/volume/project_size.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-s3: build ## Measure the cost of policies, sessions, logging and encryption (ARGS="--before OTHER-KODIAK")
	@$(ENV) bench/s3/features.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-watched: build ## Measure the cost of kodiak trace, kodiak top and bucket metrics (ARGS="--before OTHER-KODIAK")
	@$(ENV) bench/s3/watched.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-transfers: build ## Measure import beside rclone, and bucket replication (ARGS="--before OTHER-KODIAK")
	@$(ENV) bench/peers/transfers.py "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-container: image ## Measure the image's size, its start, and its memory in 256 MiB (needs root)
	@scripts/build --bin kodiak-bench
	@scripts/packages podman runc iproute2
	@$(ENV) scripts/isolated bench/container/footprint.py "$$CARGO_TARGET_DIR/image.tar.gz" "$$CARGO_TARGET_DIR/release"

bench-dashboard: build ## Measure the dashboard's page times, first load and upload memory
	@$(ENV) bench/dashboard/run "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-compute: build ## Measure boots, creates, pages and memory of compute and network
	@scripts/packages $(CLOUD_PACKAGES)
	@$(ENV) scripts/isolated bench/compute/run "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-hosts: build ## Measure a control node with 1,000 simulated hosts and 10,000 servers
	@scripts/packages postgresql iproute2
	@scripts/build -p kodiak-compute --bins --example simulated_hosts
	@$(ENV) scripts/postgres scripts/isolated bench/compute/hosts "$$CARGO_TARGET_DIR/release" $(ARGS)

bench-deletes: build ## Measure listings behind tombstones and deletes of versions on three nodes (ARGS="--before OTHER-KODIAK")
	@$(ENV) bench/cluster/run "$$CARGO_TARGET_DIR/release" --deletes --loopback $(ARGS)

bench-slow: build ## Measure PUTs, GETs and volume flushes beside a slow disk and a slow node
	@scripts/packages postgresql
	@$(ENV) scripts/postgres "$$(scripts/clients)/bin/python" bench/cluster/slow.py "$$CARGO_TARGET_DIR/release/kodiak" $(ARGS)

bench-failover: build ## Measure the outage after one of three machines loses power, and false failovers under load (needs root)
	@scripts/packages $(FAILOVER_PACKAGES)
	@$(ENV) scripts/isolated "$$(scripts/clients)/bin/python" bench/cluster/failover.py "$$CARGO_TARGET_DIR/release/kodiak" $(ARGS)
	@scripts/packages $(CLOUD_PACKAGES)
	@$(ENV) image=$$(scripts/guest-image) && scripts/isolated "$$(scripts/clients)/bin/python" \
		bench/cluster/guest_failover.py "$$CARGO_TARGET_DIR/release/kodiak" "$$image" $(ARGS)

bench-network: build ## Measure guests' TCP throughput beside a Linux bridge, on an emulated Debian server (needs root)
	@scripts/packages $(CLOUD_PACKAGES)
	@bench/network/run $(ARGS)

bench-reboots: build ## Measure the pauses of a guest and of API clients while three machines reboot in turn (needs root)
	@scripts/packages $(FAILOVER_PACKAGES) $(CLOUD_PACKAGES)
	@$(ENV) image=$$(scripts/guest-image) && scripts/isolated "$$(scripts/clients)/bin/python" \
		bench/cluster/guest_reboots.py "$$CARGO_TARGET_DIR/release/kodiak" "$$image"

bench-cluster: build ## Three nodes on this machine beside one
	@scripts/packages iproute2
	@$(ENV) bench/cluster/run "$$CARGO_TARGET_DIR/release" $(ARGS)
