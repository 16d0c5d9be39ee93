//! What must hold after every fault, and at the end of a run.

use crate::model::{Name, Register, Value};
use crate::mount::Mount;
use crate::small::used;
use crate::workload::{PART, Run, elements, text};
use crate::{BALLAST, ERASURE_INLINE_MAX, LOCKED, MIB, RESERVE, is_versioned, until};

impl Run {
    fn get(&self, name: &Name) -> Value {
        let response = self.cluster.coordinator().call("GET", &name.to_string(), "");
        match response.status.as_u16() {
            200 => Value::Object(response.body),
            404 => Value::Absent,
            405 => Value::DeleteMarker,
            status => {
                panic!("GET {name}: {status} {} for {:?}", text(&response), self.model.registers.get(name))
            }
        }
    }

    fn check_listings(&mut self) {
        let mut names = Vec::new();
        for bucket in self.buckets() {
            let query = if is_versioned(bucket) { "versions" } else { "list-type=2" };
            let page = self.require("GET", &format!("{bucket}?{query}"), "");
            assert_eq!(elements(text(&page), "IsTruncated"), ["false"]);

            for entry in
                ["Contents", "Version", "DeleteMarker"].iter().flat_map(|kind| elements(text(&page), kind))
            {
                let version = elements(entry, "VersionId").pop().map(str::to_owned);
                names.push(Name { bucket, key: elements(entry, "Key")[0].to_owned(), version });
            }
        }
        self.model.listed(&names);
    }

    /// A version in the locked bucket refuses a delete that does not bypass its retention.
    fn check_lock(&self, name: &Name) {
        let register = &self.model.registers[name];
        if name.bucket == LOCKED && register.must_exist() && matches!(register.value, Value::Object(_)) {
            let response = self.cluster.coordinator().call("DELETE", &name.to_string(), "");
            let is_refused = response.status == 403 && text(&response).contains("GOVERNANCE retention");
            assert!(is_refused, "DELETE {name}: {} {}", response.status, text(&response));
        }
    }

    /// Every acknowledged write is listed and readable, and nothing that was deleted is. Locks hold.
    pub fn check_contents(&mut self) {
        self.check_listings();
        for name in self.model.names(|_| true) {
            let value = self.get(&name);
            self.model.read(&name, value);
            self.check_lock(&name);
        }
        for key in self.model.histories.keys() {
            let value = self.get(key);
            if let Some(expected) = self.model.current(key) {
                assert_eq!(value, expected, "the current version of {key}");
            }
        }
    }

    /// The most that the logs of full disks may hold. See docs/design/fault-testing.md.
    fn space_bound(&self) -> u64 {
        let layout = self.cluster.layout;
        let needed = layout.needed.min(layout.needed_when_moved.unwrap_or(u8::MAX));
        let copy = |register: &Register| match &register.value {
            Value::Object(body) if body.len() <= ERASURE_INLINE_MAX => body.len() as u64,
            Value::Object(body) => body.len() as u64 / u64::from(needed),
            Value::Absent | Value::DeleteMarker => 0,
        };
        let live: u64 = self.model.registers.values().map(copy).sum();
        let per_copy = live + live / 50 + 1024 * self.changes + self.uncollected;
        per_copy * u64::from(layout.copies) + layout.disks.len() as u64 * MIB
    }

    /// The background jobs bring the space in use down to the bound.
    pub fn check_space(&mut self) {
        until(|| {
            // Only then does the model know the size of the live data.
            self.abort_uploads();
            self.check_listings();
            self.delete(&self.model.names(|register| !register.undecided.is_empty()));
            // Once it is acknowledged, a delete has to show in the next listing.
            self.delete(&self.model.names(|register| register.listing_may_lag && !register.may_exist()));
            self.cluster.run_jobs();

            // A disk with free space may keep its garbage.
            let mounts = &self.cluster.mounts;
            for _ in 0..2 {
                mounts.iter().for_each(|mount| mount.leave(RESERVE));
                self.cluster.nodes.iter().for_each(|node| node.compact(0).unwrap());
            }
            mounts.iter().for_each(Mount::return_space);

            let logs: Vec<u64> = mounts.iter().map(|mount| used(&mount.device().join("volumes"))).collect();
            let rest =
                mounts.iter().zip(&logs).map(|(mount, log)| used(&mount.device()).saturating_sub(*log));
            let rest = rest.max().unwrap();
            let bound = self.space_bound();
            anyhow::ensure!(logs.iter().sum::<u64>() <= bound, "logs of {logs:?} bytes exceed {bound}");
            anyhow::ensure!(rest <= BALLAST + 3 * MIB, "a disk has {rest} bytes outside its log");
            Ok(())
        });
    }

    /// The final checks: everything is readable and can be deleted, and its space can be used again.
    pub fn finish(mut self) {
        self.check_space();
        self.check_contents();

        self.delete_percent(100);
        self.check_space();
        assert!(self.put_multipart(PART + 1), "the empty store is full");
        self.check_contents();

        for node in &self.cluster.nodes {
            assert_eq!(node.failed_devices(), []);
            assert_eq!(node.compaction_failures(), []);
            node.shutdown();
            assert!(node.digests_are_right().unwrap());
        }
    }
}
