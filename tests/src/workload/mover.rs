//! An administrator who moves buckets back and forth between two storage policies.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::session::{Call, RETRY, Session};
use super::{Api, ERASURE_POLICY, REPLICATED_POLICY};

const POLL: Duration = Duration::from_millis(200);
/// The polls after which an unfinished move is redirected, in turn. The short ones interrupt its first pass.
const POLLS: [usize; 5] = [20, 25, 2, 50, 1];
/// How often the status of a move that has to finish is read.
const FINAL_POLLS: usize = 1200;

/// Starts and redirects bucket moves.
pub struct Mover {
    /// Of a reseller administrator.
    session: Session,
    moved: AtomicU64,
}

impl Mover {
    /// `session` must be that of a reseller administrator in the buckets' account.
    pub fn new(session: Session) -> Mover {
        Mover { session, moved: AtomicU64::new(0) }
    }

    /// The versions that [`Mover::keep_moving`] has seen move.
    pub fn moved(&self) -> u64 {
        self.moved.load(Relaxed)
    }

    /// Never returns. Any of its requests may fail.
    pub async fn keep_moving(&self, buckets: &[String]) {
        join_all(buckets.iter().map(|bucket| self.alternate(bucket))).await;
    }

    async fn alternate(&self, bucket: &str) {
        for turn in 0..usize::MAX {
            let to = if turn % 2 == 0 { ERASURE_POLICY } else { REPLICATED_POLICY };
            let Some(started) = self.send(turn, &start(bucket, to)).await else {
                sleep(POLL).await;
                continue;
            };

            let mut counted = moved_objects(&started);
            for poll in 0..POLLS[turn % POLLS.len()] {
                sleep(POLL).await;
                let Some(reports) = self.send(turn + poll, &status(bucket)).await else { continue };
                let moved = moved_objects(&reports[0]);
                self.moved.fetch_add(moved.saturating_sub(counted), Relaxed);
                counted = counted.max(moved);
                if reports[0]["finished"] == true {
                    break;
                }
            }
        }
    }

    /// Moves a bucket, and waits for the end. No fault may be in progress.
    pub async fn finish(&self, bucket: &str, to: &str) -> Result<(), String> {
        self.session.insist(&start(bucket, to)).await?;

        let mut last = Value::Null;
        for poll in 0..FINAL_POLLS {
            if let Some(reports) = self.send(poll, &status(bucket)).await {
                last = reports[0].clone();
            }
            if last["finished"] == true && last["to"] == to {
                return Ok(());
            }
            sleep(RETRY).await;
        }
        Err(format!("the move of {bucket} to {to} does not finish: {last}"))
    }

    async fn send(&self, turn: usize, call: &Call) -> Option<Value> {
        let answer = self.session.send(turn % self.session.transport.nodes(), call).await.ok()?;
        serde_json::from_slice(&answer.body).ok().filter(|_| answer.status.is_success())
    }
}

fn moved_objects(report: &Value) -> u64 {
    report["moved_objects"].as_u64().unwrap_or(0)
}

fn start(bucket: &str, to: &str) -> Call {
    let request = json!({"bucket": bucket, "to": to});
    Call::new(Api::S3, Method::POST, "").query("kodiak-move=start").body(request.to_string())
}

fn status(bucket: &str) -> Call {
    let request = json!({"bucket": bucket});
    Call::new(Api::S3, Method::POST, "").query("kodiak-move=status").body(request.to_string())
}
