//! Calls: whoever makes the job waits for what comes of it.

use std::time::Duration;

use tokio::time::timeout;

use super::signals::Signal;
use super::store::{Failure, NewJob};
use super::{LOOK, Queue, Task, store};
use crate::error::{Error, Result};

/// After its deadline a job may still have to be undone; who waits is told a little later at most.
const GRACE: Duration = Duration::from_secs(2);

impl Queue {
    /// Has a task done and waits for it; the answer is the task as its last step left it. After `patience` it is undone.
    /// Never called within a transaction: the job would wait for it.
    pub async fn call<T: Task>(&self, topic: &str, task: &T, patience: Duration) -> Result<T> {
        let job = NewJob { called: true, ..self.job(topic, task, patience)? };
        let id = job.id.clone();
        let mut ended = self.0.signals.listen(Signal::Ended(id.clone()));
        self.add_alone(job).await?;
        let answer = async {
            loop {
                let _ = timeout(LOOK, ended.changed()).await;
                let answer = self.0.db.beside(id.clone(), |id, db| Box::pin(store::answer(db, id)));
                if let Some(answer) = answer.await? {
                    return Ok(answer);
                }
            }
        };
        let answer: Result<Result<String, Failure>> = match timeout(patience + GRACE, answer).await {
            Ok(answer) => answer,
            Err(_) => Err(Error::Unavailable(format!("Timed out waiting for a response from {topic}."))),
        };
        let data = answer?.map_err(|failure| failure.error())?;
        serde_json::from_str(&data).map_err(Error::internal)
    }
}
