//! Only a caller with the permissions that a job uses can start it.

use std::collections::BTreeSet;

use super::*;

/// A request after which the store acts by itself.
struct Job {
    method: Method,
    target: &'static str,
    body: &'static str,
    needs: &'static [&'static str],
    /// Actions that need no grant, but that a Deny forbids.
    uses: &'static [&'static str],
}

const fn put(target: &'static str, needs: &'static [&'static str], body: &'static str) -> Job {
    Job { method: Method::PUT, target, body, needs, uses: &[] }
}

const fn post(target: &'static str, needs: &'static [&'static str], body: &'static str) -> Job {
    Job { method: Method::POST, target, body, needs, uses: &[] }
}

/// Stands for a role that no policy can grant.
const OWNERSHIP: &str = "ownership";

const JOBS: [Job; 9] = [
    put(
        "/data?replication=",
        &["s3:PutReplicationConfiguration", "s3:GetObject", "s3:GetObjectVersion", "iam:PassRole"],
        "<ReplicationConfiguration><Role>arn:aws:iam:::role/far</Role><Rule><Status>Enabled</Status>\
         <Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination></Rule></ReplicationConfiguration>",
    ),
    Job {
        method: Method::PUT,
        target: "/data?lifecycle=",
        body: "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
               <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>",
        needs: &["s3:PutLifecycleConfiguration"],
        uses: &["s3:DeleteObject"],
    },
    Job {
        method: Method::PUT,
        target: "/data?lifecycle=",
        body: "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration>\
               <NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>",
        needs: &["s3:PutLifecycleConfiguration"],
        uses: &["s3:DeleteObjectVersion"],
    },
    put(
        "/data?logging=",
        &["s3:PutBucketLogging", "s3:PutObject"],
        "<BucketLoggingStatus><LoggingEnabled><TargetBucket>data</TargetBucket>\
         <TargetPrefix>b/</TargetPrefix></LoggingEnabled></BucketLoggingStatus>",
    ),
    put(
        "/data?notification=",
        &["s3:PutBucketNotification"],
        "<NotificationConfiguration><QueueConfiguration><Queue>arn:aws:sqs:::hook</Queue>\
         <Event>s3:ObjectCreated:*</Event></QueueConfiguration></NotificationConfiguration>",
    ),
    post(
        "/?kodiak-rewind=",
        &["s3:ListBucketVersions", "s3:DeleteObject"],
        r#"{"bucket": "data", "prefix": "a/k", "to": "1970-01-01T00:00:00Z", "dry_run": true}"#,
    ),
    post("/?kodiak-transfer=confirm", &[OWNERSHIP], r#"{"bucket": "data", "allow_loss": []}"#),
    post("/?kodiak-transfer=refill", &[OWNERSHIP], r#"{"bucket": "data"}"#),
    post("/?kodiak-transfer=start", &[OWNERSHIP], r#"{"source": "data", "bucket": "copy"}"#),
];

impl World {
    async fn enable_versioning(&self) {
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        assert_eq!(
            self.cloud.s3(&Key::owner(), Method::PUT, "/data?versioning=", enabled).await.0,
            StatusCode::OK
        );
    }

    /// This store has no remote and no webhook, so a request that needs one fails after its authorization.
    async fn may_start(&self, caller: usize, job: &Job) -> bool {
        let (status, body) =
            self.cloud.s3(&self.issued[caller].key, job.method.clone(), job.target, job.body).await;
        status != StatusCode::FORBIDDEN && !body.contains("AccessDenied")
    }

    pub(super) async fn check_jobs(&self) {
        self.enable_versioning().await;
        for (caller, issued) in self.issued.iter().enumerate() {
            let Some(bound) = issued.at_most else { continue };
            for job in &JOBS {
                let exceeds = self.may_start(caller, job).await && !self.may_start(bound, job).await;
                assert!(!exceeds, "credentials {caller} exceed credentials {bound} at {}", job.target);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_starts_only_with_the_permissions_that_it_uses() {
    let actions: BTreeSet<&str> =
        JOBS.iter().flat_map(|job| job.needs.iter().chain(job.uses)).copied().collect();
    let actions: Vec<&str> = actions.into_iter().filter(|action| *action != OWNERSHIP).collect();
    let subset = |sizes: std::ops::RangeInclusive<usize>| prop::sample::subsequence(actions.clone(), sizes);
    let mut runner = TestRunner::deterministic();
    let mut started = BTreeSet::new();
    let mut world = World::new().await;
    world.enable_versioning().await;

    for _ in 0..60 {
        let (allowed, denied) =
            (subset(8..=actions.len()), subset(1..=2)).new_tree(&mut runner).unwrap().current();
        let policy = json!({"Statement": [
            {"Effect": "Allow", "Action": allowed, "Resource": "*"},
            {"Effect": "Deny", "Action": denied, "Resource": "*"},
        ]});
        world.run(OWNER, Step::Permit("User", "app", policy.clone())).await;
        world.run(OWNER, Step::Permit("Role", ROLES[0], policy.clone())).await;
        let session = world.issued.len();
        world.run(OWNER, Step::Narrow(Some(policy.clone()))).await;

        for (index, job) in JOBS.iter().enumerate() {
            let expected = job.needs.iter().all(|action| allowed.contains(action))
                && !job.needs.iter().chain(job.uses).any(|action| denied.contains(action));
            for caller in [world.user, world.roles[0], session] {
                assert_eq!(
                    world.may_start(caller, job).await,
                    expected,
                    "job {index}, caller {caller}: {policy}"
                );
            }
            started.extend(expected.then_some(index));
        }
    }
    assert_eq!(started.len(), JOBS.iter().filter(|job| job.needs != [OWNERSHIP]).count());
}
