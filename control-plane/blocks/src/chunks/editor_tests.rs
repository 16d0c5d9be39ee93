//! What is changed in place is as after a flush, whatever dies, or with a log as it was told; and it frees what it replaces.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Database, execute};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::testing::{on_each_database, until};
use kodiak_sql::values;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tests::{CHUNK, open};
use super::{Chunks, Editor, LEASE, Written, changes, release, resize, store};
use crate::nbd::Device;

pub const SIZE: usize = 5 * CHUNK + 1000;

pub async fn keep(db: &Database, written: &Written) {
    let mut db = db.write().await.unwrap();
    written.keep(&mut db).await.unwrap();
    db.commit().await.unwrap();
}

pub async fn make(db: &Database, chunks: &Chunks) -> String {
    let written = chunks.blank(SIZE as u64, CHUNK as u64).await.unwrap();
    keep(db, &written).await;
    written.id
}

pub async fn all(editor: &Editor) -> Vec<u8> {
    editor.read(0..editor.size()).await.unwrap().concat()
}

/// Opens it as a process that comes after another, which may have left a log in a folder.
pub async fn edit(chunks: &Chunks, id: &str, logs: Option<&Path>) -> Result<Editor> {
    let Some(folder) = logs else { return chunks.edit(id).await };
    let editor = chunks.edit_with_log(id, folder).await?;
    assert!(editor.keep_unflushed().await?);
    Ok(editor)
}

/// Changes here and there. `lasts` is what may be there if it ends now: as after the last flush, or the one under way.
async fn live(editor: &Editor, seed: u64, lasts: &mut Vec<Vec<u8>>) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut now = lasts[0].clone();
    for _ in 0..12 {
        for _ in 0..random.random_range(1..4) {
            let begin = random.random_range(0..SIZE);
            let end = (begin + random.random_range(1..2 * CHUNK)).min(SIZE);
            let letter = if random.random_bool(0.2) { 0 } else { random.random_range(1..5) };
            now[begin..end].fill(letter);
            if letter == 0 {
                editor.zero(begin as u64..end as u64).await?;
            } else {
                editor.write(begin as u64, vec![letter; end - begin].into()).await?;
            }
            assert!(all(editor).await == now, "{begin}..{end}");
        }
        lasts.push(now.clone());
        editor.flush().await?;
        lasts.drain(..lasts.len() - 1);
    }
    Ok(())
}

#[tokio::test]
async fn whatever_dies_it_is_as_after_a_flush() {
    dies_at_each_moment(None, |lasts, found| lasts.contains(found)).await;
}

#[tokio::test]
async fn with_a_log_it_is_as_after_the_last_change_that_was_answered() {
    let logs = tempfile::tempdir().unwrap();
    // Moments are those of the store: it dies in a flush, or when it makes the changes of a log again.
    dies_at_each_moment(Some(logs.path()), |lasts, found| lasts.last() == Some(found)).await;
}

async fn dies_at_each_moment(logs: Option<&Path>, may_be: fn(&[Vec<u8>], &Vec<u8>) -> bool) {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        let id = make(&db, &chunks).await;
        let mut lasts = vec![vec![0; SIZE]];
        for moment in (1..).step_by(3) {
            let life = async {
                let editor = edit(&chunks, &id, logs).await?;
                live(&editor, moment as u64, &mut lasts).await
            };
            let lived = objects.killed_at(moment, life).await;
            let editor = edit(&chunks, &id, logs).await.unwrap();
            let found = all(&editor).await;
            assert!(may_be(&lasts, &found), "killed at {moment}");
            lasts = vec![found.clone()];
            if moment % 2 == 0 {
                // The next one finds two logs.
                continue;
            }
            editor.settle().await.unwrap();
            assert_eq!(logs.map_or(0, |logs| fs::read_dir(logs).unwrap().count()), 0, "nobody needs them");
            chunks.sweep(Timestamp::now().after(2 * LEASE)).await.unwrap();
            chunks.audit().await.unwrap();
            let used: BTreeSet<&[u8]> =
                found.chunks(CHUNK).filter(|it| it.iter().any(|byte| *byte != 0)).collect();
            assert_eq!(objects.names().len(), used.len(), "killed at {moment}");
            if let Some(lived) = lived {
                lived.unwrap();
                assert!(moment > 30, "it lived for {moment} moments only");
                break;
            }
        }
        let mut write = db.write().await.unwrap();
        release(&mut write, &id).await.unwrap();
        write.commit().await.unwrap();
        chunks.sweep(Timestamp::now().after(2 * LEASE)).await.unwrap();
        assert_eq!(objects.names(), Vec::<String>::new());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_may_write_and_flush_at_once() {
    many_write_and_flush(None, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_many_write_during_flushes_is_in_the_log() {
    for is_here in [false, true] {
        let logs = tempfile::tempdir().unwrap();
        many_write_and_flush(Some(logs.path()), is_here).await;
    }
}

async fn many_write_and_flush(logs: Option<&Path>, is_here: bool) {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        objects.set_here(is_here);
        let id = make(&db, &chunks).await;
        let editor = Arc::new(edit(&chunks, &id, logs).await.unwrap());
        let sector = SIZE / 24;
        let writers = (0..24_u8).map(|number| {
            let editor = editor.clone();
            tokio::spawn(async move {
                for round in 0..20_u8 {
                    let bytes = Bytes::from(vec![number ^ round << 3 | 1; sector]);
                    let at = u64::from(number) * sector as u64;
                    editor.write(at, bytes.clone()).await.unwrap();
                    if round % 5 == number % 5 {
                        editor.flush().await.unwrap();
                    }
                    assert_eq!(editor.read(at..at + sector as u64).await.unwrap().concat(), bytes);
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
        if logs.is_none() {
            editor.flush().await.unwrap();
        }
        let written = all(&editor).await;
        let again = edit(&chunks, &id, logs).await.unwrap();
        assert!(all(&again).await == written);
        assert_eq!(written[sector], 1 ^ 19 << 3 | 1);
    })
    .await;
}

#[tokio::test]
async fn a_log_counts_until_somebody_else_has_it_open() {
    on_each_database(async |db| {
        let ((chunks, objects), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let id = make(&db, &chunks).await;
        let told = async || {
            let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
            let found = editor.read(5..9).await.unwrap().concat();
            editor.write(5, Bytes::from_static(b"told")).await.unwrap();
            found
        };
        assert_eq!(told().await, [0; 4]);
        assert_eq!(objects.names().len(), 0, "it was not flushed");
        drop(chunks.edit(&id).await.unwrap());
        assert_eq!(told().await, [0; 4], "another editor");
        assert_eq!(told().await, b"told");
        assert_eq!(told().await, b"told", "by way of two logs");
        chunks.discard_log(&id, logs.path()).await.unwrap();
        assert_eq!(fs::read_dir(logs.path()).unwrap().count(), 0);
    })
    .await;
}

#[tokio::test]
async fn a_log_of_the_version_before_counts_until_the_machine_starts_again() {
    on_each_database(async |db| {
        let ((chunks, _), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        for (boot, found) in [(boot.trim(), b"told"), ("another", &[0; 4])] {
            let id = make(&db, &chunks).await;
            let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
            editor.write(5, Bytes::from_static(b"told")).await.unwrap();
            drop(editor);
            let file = fs::read_dir(logs.path()).unwrap().next().unwrap().unwrap().path();
            let name = file.file_name().unwrap().to_str().unwrap().split('.').nth(1).unwrap().to_owned();
            let bytes = fs::read(&file).unwrap();
            let changes = &bytes[format!("kodiak log 2 {name} {:016x}\n", 0).len()..];
            let old = [format!("kodiak log 1 {boot} {name}\n").as_bytes(), changes].concat();
            fs::write(&file, old).unwrap();
            let mut write = db.write().await.unwrap();
            let sql = "UPDATE manifests SET editor = $1 WHERE id = $2";
            execute(&mut write, sql, values![name, id]).await.unwrap();
            write.commit().await.unwrap();
            let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
            assert_eq!(editor.read(5..9).await.unwrap().concat(), found);
        }
    })
    .await;
}

#[tokio::test]
async fn a_log_does_not_come_over_an_older_copy_of_the_database() {
    on_each_database(async |db| {
        let ((chunks, _), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let id = make(&db, &chunks).await;
        let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
        let said = store::editor(&mut db.read().await.unwrap(), &id).await.unwrap();
        for letter in 1..4 {
            editor.write(letter, Bytes::from_static(b"x")).await.unwrap();
            if letter < 3 {
                editor.settle().await.unwrap();
            }
        }
        drop(editor);
        // The copy has no chunk yet either, but that makes no difference here.
        let mut write = db.write().await.unwrap();
        let sql = "UPDATE manifests SET editor = $1 WHERE id = $2";
        execute(&mut write, sql, values![said, id]).await.unwrap();
        write.commit().await.unwrap();
        let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
        assert_eq!(editor.read(0..5).await.unwrap().concat(), b"\0xx\0\0");
    })
    .await;
}

#[tokio::test]
async fn a_flush_goes_to_the_store_unless_that_is_no_safer_than_the_log() {
    on_each_database(async |db| {
        let ((chunks, objects), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let id = make(&db, &chunks).await;
        let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
        let flushed = async |letter: u8| {
            editor.write(0, vec![letter; 100].into()).await.unwrap();
            editor.flush().await.unwrap();
            objects.names().len()
        };
        objects.set_here(true);
        // PostgreSQL may be anywhere.
        let stays = db.lies_beside(logs.path());
        assert_eq!(flushed(1).await, usize::from(!stays));
        objects.set_here(false);
        let before = objects.names().len();
        assert_eq!(flushed(2).await, before + 1, "a cloud of several machines");
        objects.set_here(true);
        editor.write(0, vec![3; 100].into()).await.unwrap();
        editor.settle().await.unwrap();
        assert_eq!((objects.names().len(), fs::read_dir(logs.path()).unwrap().count()), (before + 2, 0));
    })
    .await;
}

#[tokio::test]
async fn a_background_fold_does_not_make_reads_depend_on_the_database() {
    on_each_database(async |db| {
        let (chunks, _objects) = open(&db).await;
        let editor = edit(&chunks, &make(&db, &chunks).await, None).await.unwrap();
        editor.write(0, vec![1; CHUNK + 100].into()).await.unwrap();
        let written = all(&editor).await;

        let disk = editor.disk();
        disk.fold_soon();
        until(async || disk.changes.lock().is_empty(), |is_folded| *is_folded).await;
        until(async || disk.places.forgotten.lock().len(), |pages| *pages == 0).await;

        db.set_suspended(true);
        assert!(all(&editor).await == written);
        db.set_suspended(false);
    })
    .await;
}

#[tokio::test]
async fn old_logs_of_what_is_gone_are_deleted() {
    on_each_database(async |db| {
        let ((chunks, _), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let mut ids = Vec::new();
        for _ in 0..2 {
            let id = make(&db, &chunks).await;
            let editor = chunks.edit_with_log(&id, logs.path()).await.unwrap();
            assert!(editor.keep_unflushed().await.unwrap());
            editor.write(5, Bytes::from_static(b"told")).await.unwrap();
            ids.push(id);
        }
        let mut write = db.write().await.unwrap();
        release(&mut write, &ids[0]).await.unwrap();
        write.commit().await.unwrap();
        let left = async |now| {
            chunks.discard_logs_of_the_gone(logs.path(), now).await.unwrap();
            let names = fs::read_dir(logs.path()).unwrap().map(|it| it.unwrap().file_name());
            names.map(|name| name.to_str().unwrap().split('.').next().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(left(Timestamp::now()).await.len(), 2);
        let day = |number: u64| Timestamp::now().after(Duration::from_secs(number * 24 * 3600));
        assert_eq!(left(day(8)).await.len(), 2, "the first look only marks");
        assert_eq!(left(day(12)).await, ids[1..]);
    })
    .await;
}

#[tokio::test]
async fn what_no_log_can_have_is_flushed_before_it_is_answered() {
    on_each_database(async |db| {
        let ((chunks, objects), logs) = (open(&db).await, tempfile::tempdir().unwrap());
        let (id, folder) = (make(&db, &chunks).await, logs.path().join("logs"));
        fs::create_dir(&folder).unwrap();
        let editor = edit(&chunks, &id, Some(&folder)).await.unwrap();
        fs::remove_dir(&folder).unwrap();
        editor.write(0, Bytes::from_static(b"once")).await.unwrap();
        assert_eq!(objects.names().len(), 1);
        fs::create_dir(&folder).unwrap();
        editor.write(0, Bytes::from_static(b"more")).await.unwrap();
        assert_eq!(objects.names().len(), 1, "there is a log again");

        // It does not grow for ever, even if the same few bytes are changed all the time.
        let editor = edit(&chunks, &id, Some(&folder)).await.unwrap();
        assert_eq!(editor.read(0..4).await.unwrap().concat(), b"more");
        let (bytes, before) = (Bytes::from(vec![7; SIZE]), objects.names().len());
        for _ in 0..=changes::MOST / SIZE as u64 {
            editor.write(0, bytes.clone()).await.unwrap();
        }
        let length = async || -> u64 {
            let files = fs::read_dir(&folder).unwrap();
            files.filter_map(|file| file.unwrap().metadata().ok()).map(|about| about.len()).sum()
        };
        // Sooner than it would be flushed for its age.
        let shorter = until(length, |length| *length <= changes::MOST);
        tokio::time::timeout(Duration::from_secs(40), shorter).await.unwrap();
        assert!(objects.names().len() > before);
    })
    .await;
}

#[tokio::test]
async fn who_writes_much_is_told_that_the_store_does_not_take_it() {
    on_each_database(async |db| {
        let (chunks, _) = open(&db).await;
        let id = make(&db, &chunks).await;
        let (editor, other) = (chunks.edit(&id).await.unwrap(), chunks.edit(&id).await.unwrap());
        let bytes = Bytes::from(vec![7; SIZE]);
        let mut told = Ok(());
        for _ in 0..=2 * changes::MOST / SIZE as u64 {
            told = editor.write(0, bytes.clone()).await;
            if told.is_err() {
                break;
            }
        }
        assert!(matches!(told, Err(Error::Conflict(_))), "{told:?}");
        other.write(0, bytes).await.unwrap();
        other.flush().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_copy_stays_as_it_is_and_only_the_last_who_opened_it_writes() {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        let id = make(&db, &chunks).await;
        let editor = chunks.edit(&id).await.unwrap();
        assert_eq!(editor.next_data(7).await.unwrap(), SIZE as u64);
        editor.write(2 * CHUNK as u64 + 5, Bytes::from_static(b"before")).await.unwrap();
        assert_eq!(editor.next_data(7).await.unwrap(), 2 * CHUNK as u64);
        let copy = editor.copy().await.unwrap();
        keep(&db, &copy).await;
        editor.write(2 * CHUNK as u64 + 5, Bytes::from_static(b"behind")).await.unwrap();
        editor.flush().await.unwrap();
        assert_eq!(editor.next_data(0).await.unwrap(), 2 * CHUNK as u64);
        let begins = |bytes: Vec<u8>| String::from_utf8(bytes[2 * CHUNK + 5..][..6].to_vec()).unwrap();
        let copied = chunks.edit(&copy.id).await.unwrap();
        assert_eq!(
            (begins(all(&copied).await), begins(all(&editor).await)),
            ("before".into(), "behind".into())
        );

        let mut write = db.write().await.unwrap();
        resize(&mut write, &id, 2 * SIZE as u64).await.unwrap();
        write.commit().await.unwrap();
        let other = chunks.edit(&id).await.unwrap();
        other.write(SIZE as u64 - 1, Bytes::from_static(b"grown")).await.unwrap();
        assert_eq!(all(&other).await[SIZE - 2..SIZE + 5], *b"\0grown\0");
        editor.write(0, Bytes::from_static(b"late")).await.unwrap();
        assert!(matches!(editor.flush().await, Err(Error::Conflict(_))));
        other.flush().await.unwrap();

        let mut write = db.write().await.unwrap();
        release(&mut write, &id).await.unwrap();
        release(&mut write, &copy.id).await.unwrap();
        write.commit().await.unwrap();
        assert!(matches!(other.write(0, Bytes::from_static(b"gone")).await, Ok(())));
        assert!(matches!(other.flush().await, Err(Error::Conflict(_))));
        chunks.sweep(Timestamp::now().after(2 * LEASE)).await.unwrap();
        assert_eq!(objects.names(), Vec::<String>::new());
    })
    .await;
}
