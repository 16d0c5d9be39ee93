//! Every job of every move is repeated, fails, is overtaken by a delete, or is the last before a host is cut off.

mod copies;
mod interruptions;
mod lab;
mod stale;

use kodiak_service::testing::until;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE};
use super::moves::{admin, boot_with_devices, check_bindings, check_claims, live_to, newest_migration};
use crate::model::guest::PowerState;
use crate::model::server::Server;
use crate::model::state::VmState;
use lab::{Fault, Lab, in_lab};

/// A move of a running server between `h1` and `h2`.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Case {
    Live,
    Cold,
    Confirm,
    Revert,
    Evacuate,
}

const CASES: [Case; 5] = [Case::Live, Case::Cold, Case::Confirm, Case::Revert, Case::Evacuate];

impl Case {
    fn action(self) -> Value {
        match self {
            Case::Live => live_to("h2"),
            Case::Cold => json!({ "migrate": { "host": "h2" } }),
            Case::Confirm => json!({ "confirmResize": null }),
            Case::Revert => json!({ "revertResize": null }),
            Case::Evacuate => json!({ "evacuate": { "host": "h2" } }),
        }
    }

    /// The server's host and the migration's status after success.
    fn end(self) -> (&'static str, &'static str) {
        match self {
            Case::Live => ("h2", "completed"),
            Case::Cold => ("h2", "finished"),
            Case::Confirm => ("h2", "confirmed"),
            Case::Revert => ("h1", "reverted"),
            Case::Evacuate => ("h2", "done"),
        }
    }
}

impl Lab {
    /// Runs the case with the fault, checks what is left, and returns the jobs that ran.
    async fn run(&self, case: Case, fault: Fault) -> Vec<String> {
        let (cloud, story) = (&self.cloud, format!("{case:?} with {fault:?}"));
        let id = boot_with_devices(cloud, "h1").await;
        let path = format!("/v2.1/servers/{id}");
        match case {
            Case::Confirm | Case::Revert => drop(admin(cloud, &id, Case::Cold.action()).await),
            Case::Evacuate => cloud.set_service("h1", json!({ "forced_down": true })).await,
            Case::Live | Case::Cold => {}
        }
        self.inject(fault);
        cloud.send(ADMIN, &format!("POST {path}/action 2.94"), case.action()).await.ok();
        if let Fault::Held(_) = fault {
            self.injector.job_waits.notified().await;
            cloud.delete(ALICE, &path).await.ok();
            self.injector.job_may_go.notify_waiters();
        }
        let server = cloud.settled(&id).await;
        let jobs = self.inject(Fault::None);
        let story = format!("{story}: {jobs:?}");
        if case == Case::Evacuate {
            cloud.set_service("h1", json!({ "forced_down": false })).await;
        }
        if matches!(fault, Fault::None | Fault::Killed) {
            let status = newest_migration(cloud, &id).await["status"].take();
            assert_eq!((server.host.as_deref().unwrap(), status.as_str().unwrap()), case.end(), "{story}");
        }
        if !server.deleted {
            self.check_recovery(case, &server, &story).await;
            let restarts = jobs.iter().any(|job| job == "start");
            assert!(case != Case::Live || !restarts || matches!(fault, Fault::CutOff(..)), "{story}");
            cloud.delete(ALICE, &path).await.ok();
        }
        self.check_gone(&id, &story).await;
        jobs
    }

    /// A copy has survived, and the server ends up with one running guest.
    async fn check_recovery(&self, case: Case, server: &Server, story: &str) {
        let (cloud, id) = (&self.cloud, &*server.id);
        let copies = self.copies(id).await;
        assert!(copies.keys().any(|host| server.uses_host(host)), "{story}: {copies:?}");
        let running = copies.values().filter(|power| **power == PowerState::Running).count();
        assert!(case != Case::Live || running <= 1, "{story}: {copies:?}");
        check_claims(cloud, server, story).await;
        self.heal(id).await;
        let mut server = cloud.settled(id).await;
        if case != Case::Live && server.vm_state != VmState::Active {
            let is_resized = server.vm_state == VmState::Resized;
            let action =
                if is_resized { Case::Confirm.action() } else { json!({ "reboot": { "type": "HARD" } }) };
            server = admin(cloud, id, action).await;
            self.heal(id).await;
        }
        let state =
            (server.vm_state, server.task_state, server.second_host(), server.details.resize.is_some());
        assert_eq!(state, (VmState::Active, None, None, false), "{story}: {:?}", server.details.fault);
        let copies = Vec::from_iter(self.copies(id).await);
        assert_eq!(copies, [(server.host.as_deref().unwrap(), PowerState::Running)], "{story}");
        check_bindings(cloud, &server, story).await;
        check_claims(cloud, &server, story).await;
        self.check_recorded(id, story).await;
    }

    async fn check_recorded(&self, id: &str, story: &str) {
        let status = newest_migration(&self.cloud, id).await["status"].take();
        let ends = ["completed", "confirmed", "reverted", "done", "cancelled", "error"];
        assert!(ends.iter().any(|end| status == *end), "{story}: {status}");
    }

    async fn check_gone(&self, id: &str, story: &str) {
        let (cloud, server) = (&self.cloud, self.cloud.settled(id).await);
        assert!(server.deleted, "{story}: {:?}", server.details.fault);
        check_claims(cloud, &server, story).await;
        // An evacuation sends the source nothing, so only the reconciler removes its copy.
        if story.starts_with("Evacuate") {
            self.heal(id).await;
        }
        assert_eq!(Vec::from_iter(self.copies(id).await), [], "{story}");
        assert_eq!(cloud.list(ALICE, "/v2.0/ports").await, [] as [Value; 0], "{story}");
        until(async || cloud.list(ALICE, "/v3/volumes").await, Vec::is_empty).await;
        self.check_recorded(id, story).await;
    }
}

/// The gate takes the live migration. `make unit-all` takes all.
fn long_cases() -> &'static [Case] {
    if std::env::var("KODIAK_LONG_TESTS").is_ok_and(|value| value == "1") { &CASES } else { &CASES[..1] }
}

async fn at_each_job(fault: impl Fn(usize) -> Fault) {
    in_lab(async |lab| {
        for case in long_cases() {
            let jobs = lab.run(*case, Fault::None).await;
            assert!(!jobs.is_empty(), "{case:?}");
            for job in 0..jobs.len() {
                lab.run(*case, fault(job)).await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn every_move_succeeds_when_each_of_its_jobs_is_killed_and_repeated() {
    in_lab(async |lab| {
        for case in CASES {
            lab.run(case, Fault::Killed).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_failure_of_any_job_leaves_one_guest() {
    at_each_job(Fault::Fails).await;
}

#[tokio::test]
async fn a_delete_during_any_job_leaves_nothing_on_either_host() {
    at_each_job(Fault::Held).await;
}

#[tokio::test]
async fn losing_the_source_after_any_job_leaves_one_guest() {
    at_each_job(|job| Fault::CutOff(job, &["h1"])).await;
}

#[tokio::test]
async fn losing_the_target_after_any_job_leaves_one_guest() {
    at_each_job(|job| Fault::CutOff(job, &["h2"])).await;
}

#[tokio::test]
async fn losing_both_hosts_after_any_job_leaves_one_guest() {
    at_each_job(|job| Fault::CutOff(job, &["h1", "h2"])).await;
}
