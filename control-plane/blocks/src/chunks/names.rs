//! Names chunks for all writers of this process: those that wait at the same time share the queries.

use kodiak_sql::db::Database;
use kodiak_sql::error::{Error, Result};
use tokio::sync::{mpsc, oneshot};

use super::store::{self, Chunk, Name};

/// Chunks that are named at once.
const LARGEST: usize = 64;

/// A chunk that is named, and whether its object is stored.
type Named = (Chunk, bool);

/// Whoever has a chunk joins the next group.
pub(super) struct Names(mpsc::Sender<(Name, oneshot::Sender<Result<Named>>)>);

impl Names {
    /// One task names one group after the other. It ends with this.
    pub fn start(db: Database) -> Names {
        let (names, mut waiting) = mpsc::channel(LARGEST);
        tokio::spawn(async move {
            let mut group = Vec::new();
            while waiting.recv_many(&mut group, LARGEST).await > 0 {
                let (names, writers): (Vec<Name>, Vec<_>) = group.drain(..).unzip();
                let named = db.group(names, |names, db| Box::pin(store::name_chunks(db, names))).await;
                answer(writers, named);
            }
        });
        Names(names)
    }

    /// Names a chunk. Whoever waits no longer may find it named all the same.
    pub async fn name(&self, name: Name) -> Result<Named> {
        let (writer, named) = oneshot::channel();
        self.0.send((name, writer)).await.map_err(|_| lost())?;
        named.await.map_err(|_| lost())?
    }
}

fn lost() -> Error {
    Error::Unavailable("The database transaction failed.".into())
}

/// Who has gone away does not want to know.
fn answer(writers: Vec<oneshot::Sender<Result<Named>>>, named: Result<Vec<Option<Named>>>) {
    match named {
        Ok(named) => {
            for (writer, named) in writers.into_iter().zip(named) {
                let _ = writer.send(named.ok_or_else(store::given_up));
            }
        }
        Err(error) => {
            tracing::warn!(%error, chunks = writers.len(), "failed to record chunk references");
            for writer in writers {
                let _ = writer.send(Err(match error {
                    Error::Full(place) => Error::Full(place),
                    _ => lost(),
                }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures_util::future::join_all;

    use super::super::OWN;
    use super::super::tests::open;
    use super::*;
    use kodiak_sql::db::{execute, row};
    use kodiak_sql::testing::on_each_database;
    use kodiak_sql::values;

    #[tokio::test]
    async fn chunks_that_wait_together_are_named_as_if_each_were_alone() {
        on_each_database(async |db| {
            let (chunks, _) = open(&db).await;
            let manifests = [
                chunks.begin(4096, OWN).await.unwrap(),
                chunks.begin(4096, OWN).await.unwrap(),
                "given up".to_owned(),
            ];
            // More than a group has, and each of fifty contents several times.
            let name = |at: usize| Name {
                manifest: manifests[at % 3].clone(),
                position: i64::try_from(at).unwrap(),
                digest: (at % 50).to_string(),
                size: 4096,
            };
            let named = join_all((0..300).map(|at| chunks.0.names.name(name(at)))).await;
            let mut ids = BTreeMap::new();
            for (at, named) in named.into_iter().enumerate() {
                match named {
                    Ok((chunk, stored)) => {
                        assert!(at % 3 < 2 && !stored, "{at}");
                        assert_eq!(*ids.entry(at % 50).or_insert(chunk.id), chunk.id, "{at}");
                    }
                    Err(error) => {
                        assert!(at % 3 == 2 && matches!(error, Error::Conflict(_)), "{at}: {error}")
                    }
                }
            }
            let count = async |sql| {
                let row = row(&mut db.read().await.unwrap(), sql, values![]).await.unwrap().unwrap();
                row.get::<i64>("count").unwrap()
            };
            assert_eq!(count("SELECT COUNT(*) AS count FROM chunks").await, 50);
            assert_eq!(count("SELECT COUNT(*) AS count FROM manifest_chunks").await, 200);
            // What is stored is said to be so; what was freed is never named again.
            let mut write = db.write().await.unwrap();
            execute(&mut write, "UPDATE chunks SET stored = 1 WHERE id = $1", values![ids[&0]])
                .await
                .unwrap();
            execute(&mut write, "UPDATE chunks SET freed = 1 WHERE id = $1", values![ids[&1]]).await.unwrap();
            write.commit().await.unwrap();
            let (stored, freed) =
                tokio::join!(chunks.0.names.name(name(300)), chunks.0.names.name(name(301)));
            let (stored, freed) = (stored.unwrap(), freed.unwrap());
            assert_eq!((stored.0.id, stored.1), (ids[&0], true));
            assert!(freed.0.id != ids[&1] && !freed.1);
        })
        .await;
    }
}
