//! The queries. Each function is one transaction, or part of one.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{AssertSqlSafe, Bind, Bulk, Connection, Row, Value, Write, execute, row, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use uuid::Uuid;

use super::abandoned::{GRACE, NEVER};
use super::replica::{ReplicaState, record_replaced};

/// Rows that one transaction of the sweeper changes: others wait for it.
pub(super) const BATCH: i64 = 500;
/// Names that one transaction copies: ten milliseconds or so.
const COPIED: i64 = 5000;
/// Rows that a statement names by their numbers.
const AT_ONCE: usize = 256;
/// In the place of a manifest's time: it was let go, and some of its names are gone.
const UNNAMED: i64 = -1;
/// The same for a manifest whose chunks are [abandoned](super::abandoned).
const ABANDONED: i64 = -2;

/// A chunk that a manifest names.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    pub id: i64,
    pub digest: String,
    pub size: i64,
    /// Whether its object is known to be its bytes as they are.
    pub plain: bool,
    /// Which store has it.
    pub store: String,
}

/// What is known of a chunk's object: that it is on stable storage, and that it is the chunk's bytes as they are.
const STORED: i64 = 1;
const PLAIN: i64 = 2;

impl Chunk {
    pub fn read(row: &Row) -> Result<Chunk> {
        let plain = row.get::<i64>("stored")? == PLAIN;
        let (id, digest) = (row.get("id")?, row.get("digest")?);
        Ok(Chunk { id, digest, size: row.get("size")?, plain, store: row.get("store")? })
    }
}

/// The id in an object's name.
fn id_of(name: &str) -> Option<i64> {
    i64::from_str_radix(name.rsplit_once('.')?.1, 16).ok()
}

/// The name of this database among those that have chunks in the store. The first who asks gives it.
pub(super) async fn space(db: &mut Write) -> Result<String> {
    if let Some(row) = row(db, "SELECT name FROM chunk_space", values![]).await? {
        return Ok(row.get("name")?);
    }
    let name = Uuid::new_v4().simple().to_string();
    execute(db, "INSERT INTO chunk_space (name) VALUES ($1)", values![name]).await?;
    Ok(name)
}

/// Of a writer that was silent for too long.
pub(super) fn given_up() -> Error {
    Error::Conflict("The upload was aborted because it was idle for too long.".into())
}

pub(super) fn integer(size: u64) -> Result<i64> {
    i64::try_from(size).map_err(|_| Error::TooLarge)
}

/// A new manifest of chunks in a store.
pub(super) async fn begin(
    db: &mut Write,
    id: &str,
    (chunk_size, store): (i64, &str),
    until: Timestamp,
) -> Result<()> {
    let sql = "INSERT INTO manifests (id, size, chunk_size, until, store) VALUES ($1, 0, $2, $3, $4)";
    execute(db, sql, values![id, chunk_size, until, store]).await.map(drop).map_err(Error::from)
}

/// The writer lives.
pub(super) async fn renew(db: &mut Write, id: &str, until: Timestamp) -> Result<()> {
    let sql = "UPDATE manifests SET until = $1 WHERE id = $2 AND until > 0";
    match execute(db, sql, values![until, id]).await? {
        0 => Err(given_up()),
        _ => Ok(()),
    }
}

/// A chunk that is to be named.
#[derive(Clone, Debug)]
pub(super) struct Name {
    pub manifest: String,
    pub position: i64,
    pub digest: String,
    pub size: i64,
}

static NEW: Bulk = Bulk { head: "INSERT INTO chunks (id, digest, size, stored, store) VALUES ", tail: "" };
static NAMED: Bulk =
    Bulk { head: "INSERT INTO manifest_chunks (manifest, position, chunk) VALUES ", tail: "" };

/// Names chunks in a few queries, however many there are. Of each, whether its object is stored; afterwards it stays there as
/// long as the manifest. None: that was given up.
pub(super) async fn name_chunks(db: &mut Write, names: &[Name]) -> Result<Vec<Option<(Chunk, bool)>>> {
    let (list, values) = list(names.iter().map(|name| &*name.manifest));
    let sql = format!("SELECT id, store FROM manifests WHERE id IN ({list}) AND until > 0");
    let mut stores = BTreeMap::new();
    for row in rows(db, AssertSqlSafe(sql), values).await? {
        stores.insert(row.get::<String>("id")?, row.get::<String>("store")?);
    }
    let mut known = known(db, names).await?;
    let (mut new, mut named, mut found) = (Vec::new(), Vec::new(), Vec::new());
    for Name { manifest, position, digest, size } in names {
        let Some(store) = stores.get(manifest) else {
            found.push(None);
            continue;
        };
        let (id, stored) = *known.entry((digest.clone(), store.clone())).or_insert_with(|| {
            let id = i64::from_be_bytes(rand::random()) & i64::MAX;
            new.push(values![id, digest, size, false, store]);
            (id, false)
        });
        named.push(values![manifest, position, id]);
        let chunk = Chunk { id, digest: digest.clone(), size: *size, plain: false, store: store.clone() };
        found.push(Some((chunk, stored)));
    }
    NEW.run(db, new).await?;
    NAMED.run(db, named).await?;
    Ok(found)
}

/// Chunks that have some of these digests, by digest and store: their ids, and whether their objects are stored.
async fn known(db: &mut Connection, names: &[Name]) -> Result<BTreeMap<(String, String), (i64, bool)>> {
    let (list, values) = list(names.iter().map(|name| &*name.digest));
    // With `freed IS NULL` SQLite would go through all chunks that are not freed, by their index.
    let sql = format!("SELECT id, digest, stored, store, freed FROM chunks WHERE digest IN ({list})");
    let mut known = BTreeMap::new();
    for row in rows(db, AssertSqlSafe(sql), values).await? {
        if row.get::<Option<Timestamp>>("freed")?.is_none() {
            known.insert((row.get("digest")?, row.get("store")?), (row.get("id")?, row.get("stored")?));
        }
    }
    Ok(known)
}

/// Texts for `IN`, each once.
fn list<'a>(texts: impl Iterator<Item = &'a str>) -> (String, Vec<Value>) {
    let texts: BTreeSet<&str> = texts.collect();
    places(1, texts.iter().map(|text| text.bind()).collect())
}

/// What is in the brackets of `IN`, from this place on. The first ones come twice, so that there are few different statements to
/// prepare. They are rows of `VALUES`, because PostgreSQL can plan a plain list as a filter that it rebuilds for each row.
fn places(first: usize, values: Vec<Value>) -> (String, Vec<Value>) {
    let size = values.len().next_power_of_two();
    let places: Vec<String> = (first..first + size).map(|place| format!("(${place})")).collect();
    (format!("VALUES {}", places.join(", ")), values.iter().cycle().take(size).cloned().collect())
}

/// The same for numbers, some at a time; before them comes another value.
fn some_at_a_time(value: Value, numbers: &[i64]) -> impl Iterator<Item = (String, Vec<Value>)> {
    numbers.chunks(AT_ONCE).map(move |some| {
        let (list, some) = places(2, some.iter().map(Bind::bind).collect());
        (list, [vec![value.clone()], some].concat())
    })
}

/// Its object is on stable storage; and whether it is not compressed.
pub(super) async fn set_stored(db: &mut Write, (chunk, plain): (i64, bool)) -> Result<()> {
    let stored = if plain { PLAIN } else { STORED };
    execute(db, "UPDATE chunks SET stored = $1 WHERE id = $2", values![stored, chunk]).await?;
    Ok(())
}

/// Size and size of chunks of what is there to be read.
pub(super) async fn manifest(db: &mut Connection, id: &str) -> Result<(i64, i64)> {
    let sql = "SELECT size, chunk_size FROM manifests WHERE id = $1 AND until IS NULL";
    let row = row(db, sql, values![id]).await?.ok_or_else(|| Error::not_found("manifest", id))?;
    Ok((row.get("size")?, row.get("chunk_size")?))
}

/// The chunks at some positions; none where there are zeros. Refused once names are being taken away: no zeros were there.
pub(super) async fn chunks(
    db: &mut Connection,
    manifest: &str,
    positions: std::ops::Range<i64>,
) -> Result<Vec<(i64, Chunk)>> {
    let sql =
        "SELECT position, id, digest, size, stored, store FROM manifest_chunks JOIN chunks ON chunks.id = chunk
               WHERE manifest = $1 AND position >= $2 AND position < $3 ORDER BY position";
    let found = rows(db, sql, values![manifest, positions.start, positions.end]).await?;
    check_whole(db, manifest).await?;
    found.iter().map(|row| Ok((row.get("position")?, Chunk::read(row)?))).collect()
}

/// Fails if the sweeper has begun to delete the manifest's rows. Call it after reading them.
pub(super) async fn check_whole(db: &mut Connection, manifest: &str) -> Result<()> {
    let whole = "SELECT id FROM manifests WHERE id = $1 AND (until IS NULL OR until > $2)";
    row(db, whole, values![manifest, UNNAMED])
        .await?
        .map(drop)
        .ok_or_else(|| Error::not_found("manifest", manifest))
}

/// What is kept and has this mark.
pub(super) async fn marked(db: &mut Connection, mark: &str) -> Result<Vec<String>> {
    let sql = "SELECT id FROM manifests WHERE mark = $1 AND until IS NULL LIMIT $2";
    let found = rows(db, sql, values![mark, BATCH]).await?;
    found.iter().map(|row| Ok(row.get("id")?)).collect()
}

/// The store that has the chunks of a manifest.
pub(super) async fn store_of(db: &mut Connection, id: &str) -> Result<String> {
    let row = row(db, "SELECT store FROM manifests WHERE id = $1", values![id]).await?;
    Ok(row.ok_or_else(|| Error::not_found("manifest", id))?.get("store")?)
}

/// Whether any chunk, referenced or freed, was written to a store.
pub(super) async fn has_objects(db: &mut Connection, store: &str) -> Result<bool> {
    let sql = "SELECT id FROM chunks WHERE store = $1 AND stored > 0 LIMIT 1";
    Ok(row(db, sql, values![store]).await?.is_some())
}

/// Bytes of all chunks of a store that are named.
pub(super) async fn stored(db: &mut Connection, store: &str) -> Result<u64> {
    // PostgreSQL's sum of integers is none.
    let sql = "SELECT CAST(COALESCE(SUM(size), 0) AS BIGINT) AS bytes FROM chunks
               WHERE store = $1 AND freed IS NULL";
    let bytes: i64 = row(db, sql, values![store]).await?.map_or(Ok(0), |row| row.get("bytes"))?;
    u64::try_from(bytes).map_err(Error::internal)
}

/// From now on only that editor changes it of whom `says` speaks, if the database still says `last`. Size and size of chunks.
///
/// What is said is `EDITOR.NUMBER`: the store has so many of the changes that are in the log of the editor. Behind it, after
/// spaces, comes the same of those before, the newest first, while their logs have something that the store has not. The version
/// before said `EDITOR`.
pub(super) async fn set_editor(
    db: &mut Write,
    id: &str,
    (last, says): (Option<&str>, &str),
) -> Result<(i64, i64)> {
    if editor(db, id).await?.as_deref() != last {
        return Err(lost());
    }
    execute(db, "UPDATE manifests SET editor = $1 WHERE id = $2", values![says, id]).await?;
    manifest(db, id).await
}

/// What is said of an editor of whose changes the store has so many.
pub(super) fn stored_of(editor: &str, stored: u64) -> String {
    format!("{editor}.{stored:016x}")
}

/// The other way round, of all of them.
pub(super) fn editors(said: &str) -> Vec<(&str, u64)> {
    let one = |one| {
        let (editor, stored) = str::split_once(one, '.').unwrap_or((one, "0"));
        (editor, u64::from_str_radix(stored, 16).unwrap_or(0))
    };
    said.split(' ').map(one).collect()
}

/// What is said of who has opened it last.
pub(super) async fn editor(db: &mut Connection, id: &str) -> Result<Option<String>> {
    let row = row(db, "SELECT editor FROM manifests WHERE id = $1", values![id]).await?;
    Ok(row.ok_or_else(|| Error::not_found("manifest", id))?.get("editor")?)
}

const LOST: &str = "The volume was deleted or opened by another writer.";

pub(super) fn lost() -> Error {
    Error::Conflict(LOST.into())
}

pub(super) fn is_lost(error: &Error) -> bool {
    matches!(error, Error::Conflict(message) if message == LOST)
}

/// What a flush changes.
pub(super) struct Splice {
    pub manifest: String,
    /// Who has opened it.
    pub editor: String,
    /// What is said of them from now on.
    pub says: String,
    /// The journal rings that `says` names.
    pub rings: Vec<String>,
    /// Whether the stage has deltas.
    pub has_deltas: bool,
    /// Whether the database has a replica, which may still need the replaced chunks.
    pub has_replica: bool,
    /// The manifest that has the new chunks.
    pub stage: String,
    /// Everything that changes; where the stage has nothing are zeros from now on.
    pub positions: Vec<i64>,
    /// Chunks whose objects are on stable storage, and whether they are not compressed.
    pub stored: Vec<(i64, bool)>,
}

/// Puts chunks in the places of others, which lose a name. There may be thousands, and others wait for it.
pub(super) async fn splice(db: &mut Write, splice: &Splice) -> Result<()> {
    let Splice { manifest, editor, says, rings, has_deltas, has_replica, stage, positions, stored } = splice;
    let sql = "SELECT editor FROM manifests WHERE id = $1 AND until IS NULL";
    let said: Option<String> = row(db, sql, values![manifest]).await?.ok_or_else(lost)?.get("editor")?;
    if said.is_none_or(|said| editors(&said)[0].0 != editor) {
        return Err(lost());
    }
    let replaced = replace(db, (manifest, stage), positions, stored).await?;
    if *has_replica {
        record_replaced(db, manifest, &replaced).await?;
    }
    if !rings.is_empty() || *has_deltas {
        // An older release would ignore the flushed writes in a journal or a delta.
        refuse_older_releases(db).await?;
    }
    for ring in rings {
        let sql = "INSERT INTO journal_rings (id, manifest) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        execute(db, sql, values![ring, manifest]).await?;
    }
    execute(db, "UPDATE manifests SET editor = $1 WHERE id = $2", values![says, manifest]).await?;
    Ok(())
}

/// Deletes some rows of a manifest, and moves those of a stage to it. A chunk's stacked deltas go with it.
/// Returns the chunks of the deleted rows.
pub(super) async fn replace(
    db: &mut Write,
    (manifest, stage): (&str, &str),
    positions: &[i64],
    stored: &[(i64, bool)],
) -> Result<Vec<i64>> {
    row(db, "SELECT id FROM manifests WHERE id = $1 AND until > 0", values![stage])
        .await?
        .ok_or_else(given_up)?;
    let mut old = Vec::new();
    let positions = [positions, &super::delta::stacked_rows(db, manifest, positions).await?].concat();
    for (list, values) in some_at_a_time(manifest.bind(), &positions) {
        let sql = format!(
            "DELETE FROM manifest_chunks WHERE manifest = $1 AND position IN ({list}) RETURNING chunk"
        );
        for row in rows(db, AssertSqlSafe(sql), values).await? {
            old.push(row.get::<i64>("chunk")?);
        }
    }
    execute(db, "UPDATE manifest_chunks SET manifest = $1 WHERE manifest = $2", values![manifest, stage])
        .await?;
    set_all_stored(db, stored).await?;
    free(db, &old, Timestamp::now()).await?;
    Ok(old)
}

pub(super) async fn refuse_older_releases(db: &mut Connection) -> Result<()> {
    execute(db, "DELETE FROM additive_migrations WHERE service = 'service' AND version = 14", values![])
        .await?;
    Ok(())
}

/// [`set_stored`] for many chunks.
pub(super) async fn set_all_stored(db: &mut Write, stored: &[(i64, bool)]) -> Result<()> {
    for (word, plain) in [(PLAIN, true), (STORED, false)] {
        let some: Vec<i64> = stored.iter().filter(|(_, is)| *is == plain).map(|(id, _)| *id).collect();
        for (list, values) in some_at_a_time(word.bind(), &some) {
            let sql = format!("UPDATE chunks SET stored = $1 WHERE id IN ({list})");
            execute(db, AssertSqlSafe(sql), values).await?;
        }
    }
    Ok(())
}

/// Marks those chunks as freed that nothing names.
async fn free(db: &mut Write, chunks: &[i64], now: Timestamp) -> Result<()> {
    for (list, values) in some_at_a_time(now.bind(), chunks) {
        execute(db, AssertSqlSafe(free_statement(&list)), values).await?;
    }
    Ok(())
}

/// The plus sign keeps SQLite from going through all chunks that are not freed, by their index.
fn free_statement(list: &str) -> String {
    format!(
        "UPDATE chunks SET freed = $1 WHERE id IN ({list}) AND +freed IS NULL
         AND NOT EXISTS (SELECT 1 FROM manifest_chunks WHERE chunk = chunks.id)"
    )
}

/// The first position from here on that has a chunk.
pub(super) async fn next(db: &mut Connection, manifest: &str, from: i64) -> Result<Option<i64>> {
    let sql = "SELECT position FROM manifest_chunks WHERE manifest = $1 AND position >= $2 ORDER BY position LIMIT 1";
    row(db, sql, values![manifest, from]).await?.map(|row| Ok(row.get("position")?)).transpose()
}

/// Gives some chunks of one manifest to another one too, whose writer lives; where it goes on, if there are more.
pub(super) async fn copy_names(
    db: &mut Write,
    (from, to): (&str, &str),
    first: i64,
    until: Timestamp,
) -> Result<Option<i64>> {
    let sql = "SELECT position FROM manifest_chunks WHERE manifest = $1 AND position >= $2 ORDER BY position
               LIMIT 1 OFFSET $3";
    let next = row(db, sql, values![from, first, COPIED]).await?;
    let next: Option<i64> = next.map(|row| row.get("position")).transpose()?;
    share_names(db, (from, to), first..next.unwrap_or(i64::MAX), until).await?;
    let sql = "UPDATE manifests SET parent = (SELECT parent FROM manifests WHERE id = $1) WHERE id = $2";
    execute(db, sql, values![from, to]).await?;
    Ok(next)
}

/// Gives the chunks at some positions of one manifest to another one too, whose writer lives.
pub(super) async fn share_names(
    db: &mut Write,
    (from, to): (&str, &str),
    positions: std::ops::Range<i64>,
    until: Timestamp,
) -> Result<()> {
    manifest(db, from).await?;
    renew(db, to, until).await?;
    let sql = "INSERT INTO manifest_chunks (manifest, position, chunk) SELECT $1, position, chunk FROM manifest_chunks
               WHERE manifest = $2 AND position >= $3 AND position < $4";
    execute(db, sql, values![to, from, positions.start, positions.end]).await?;
    Ok(())
}

/// What [`unname`] has done.
pub(super) enum Unnamed {
    Nothing,
    Some,
    /// It has deleted this manifest, which may have an inventory in the cloud's own store.
    Kept(String),
}

/// Takes some names away of a manifest that was let go, or whose writer is dead.
pub(super) async fn unname(db: &mut Write, now: Timestamp) -> Result<Unnamed> {
    let sql = "SELECT id, until, size, store, mark FROM manifests m WHERE until < $1 AND (until < $2 OR mark = 'checkpoint')
               AND NOT EXISTS (SELECT 1 FROM manifests WHERE parent = m.id)
               AND NOT EXISTS (SELECT 1 FROM replaced_manifests r JOIN manifests s ON s.id = r.successor WHERE r.manifest = m.id)
               ORDER BY until LIMIT 1";
    let Some(row) = row(db, sql, values![now, now.before(GRACE)]).await? else { return Ok(Unnamed::Nothing) };
    let id: String = row.get("id")?;
    // A checkpoint's pins only delay deletions that were recorded.
    let is_pins = row.get::<Option<String>>("mark")?.as_deref() == Some("checkpoint");
    let is_recorded = is_pins || matches!(row.get::<i64>("until")?, 0 | UNNAMED);
    let (state, freed) = if is_recorded { (UNNAMED, now) } else { (ABANDONED, Timestamp(NEVER | now.0)) };
    // From now on its writer is refused, whatever its clock says, and so is whoever looks for more of its chunks.
    execute(db, "UPDATE manifests SET until = $1 WHERE id = $2", values![state, id]).await?;
    let sql = "SELECT position, chunk FROM manifest_chunks WHERE manifest = $1 ORDER BY position LIMIT $2";
    let named = rows(db, sql, values![id, BATCH]).await?;
    let Some(last) = named.last() else {
        execute(db, "DELETE FROM manifests WHERE id = $1", values![id]).await?;
        // Only `Written::keep` gives a manifest a size.
        let was_kept = is_recorded && !is_pins && row.get::<i64>("size")? > 0;
        let is_own = row.get::<String>("store")? == super::OWN;
        return Ok(if was_kept && is_own { Unnamed::Kept(id) } else { Unnamed::Some });
    };
    let last: i64 = last.get("position")?;
    let sql = "DELETE FROM manifest_chunks WHERE manifest = $1 AND position <= $2";
    execute(db, sql, values![id, last]).await?;
    let chunks: Vec<i64> = named.iter().map(|row| row.get("chunk")).collect::<Result<_, _>>()?;
    free(db, &chunks, freed).await?;
    Ok(Unnamed::Some)
}

/// Some chunks of a store that were freed by a time, except for [pinned](super::Pins) ones.
pub(super) async fn freed(
    db: &mut Connection,
    store: &str,
    before: Timestamp,
    replica: ReplicaState,
) -> Result<Vec<Chunk>> {
    let sql = "SELECT id, digest, size, stored, store FROM chunks WHERE freed <= $1 AND store = $2
               AND NOT EXISTS (SELECT 1 FROM manifest_chunks WHERE chunk = chunks.id)
               AND NOT EXISTS (SELECT 1 FROM manifests WHERE mark = 'checkpoint' AND size = 1 AND until > 0)
               AND ($3 = 1 OR NOT EXISTS (
                   SELECT 1 FROM replaced_chunks r JOIN manifests m ON m.id = r.manifest WHERE r.chunk = chunks.id))
               ORDER BY freed LIMIT $4";
    let is_current = i64::from(replica == ReplicaState::Current);
    rows(db, sql, values![before, store, is_current, BATCH]).await?.iter().map(Chunk::read).collect()
}

/// Their objects are gone.
pub(super) async fn forget(db: &mut Write, chunks: &[i64]) -> Result<()> {
    for id in chunks {
        execute(db, "DELETE FROM chunks WHERE id = $1 AND freed IS NOT NULL", values![id]).await?;
    }
    Ok(())
}

/// Whether an object is that of a chunk, used or freed, or the inventory of something that is there.
///
/// Fails unless the same statement finds the database ID `space`: another database says nothing about this one's objects.
pub(super) async fn is_known(db: &mut Connection, space: &str, name: &str) -> Result<bool> {
    let (table, id) = match (name.rsplit_once("/inventories/"), id_of(name)) {
        (Some((_, id)), _) => ("manifests", id.bind()),
        (None, Some(id)) => ("chunks", id.bind()),
        (None, None) => match name.split_once("/journals/").and_then(|(_, rest)| rest.split_once('/')) {
            // A lease is empty, and is written before its ring has a row.
            None | Some((_, "lease")) => return Ok(true),
            Some((ring, _)) => ("journal_rings", ring.bind()),
        },
    };
    let sql = format!(
        "SELECT (SELECT COUNT(*) FROM {table} WHERE id = $1) AS found FROM chunk_space WHERE name = $2"
    );
    let found =
        row(db, AssertSqlSafe(sql), vec![id, space.bind()]).await?.ok_or_else(super::space::replaced)?;
    Ok(found.get("found")?)
}

#[cfg(test)]
mod tests {
    use kodiak_sql::db::{Database, DatabaseSettings};

    use super::*;

    #[tokio::test]
    async fn sqlite_frees_chunks_without_visiting_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let settings = DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() };
        let database = Database::open(&settings).await.unwrap();
        for count in [1, 5, AT_ONCE as i64] {
            let (list, values) = some_at_a_time(0_i64.bind(), &Vec::from_iter(0..count)).next().unwrap();
            let sql = AssertSqlSafe(format!("EXPLAIN QUERY PLAN {}", free_statement(&list)));
            let plan = rows(&mut database.read().await.unwrap(), sql, values).await.unwrap();
            let first: String = plan[0].get("detail").unwrap();
            assert!(first.starts_with("SEARCH chunks") && !first.contains("chunks_freed"), "{first}");
        }
    }
}
