//! Copies of the control plane's SQLite file, in the cloud's own store and in each one elsewhere: they outlive the machine that has
//! the file, and those elsewhere outlive the cloud.
//!
//! A copy is a head, whose name is the time, and pieces, which are there before it. All of it is sealed with identity's master key,
//! which is in no store: keep `identity.key` as well. Who can write to a store can neither read a copy nor make one that is believed.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use hyper::body::Bytes;
use kodiak_adapters::objects::Inside;
use kodiak_proxy::store::Store;
use kodiak_service::Error;
use kodiak_service::chunks::find_space;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, DatabaseSettings};
use kodiak_service::elsewhere::Elsewhere;
use kodiak_service::objects::Objects;
use kodiak_service::vault::{SEAL, Vault};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::fs::{File, OpenOptions, remove_file, rename, try_exists};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use crate::change_log::{self, Position, Segments};
use crate::config::data;
use crate::config::data::OPENRC;
use crate::config::settings::Settings;
use crate::control_plane::binding::{NodeRecord, generation};
use crate::control_plane::control::truncate_wal;
use crate::control_plane::{identity, migration};
use crate::output::complain;
pub(crate) use managed::findings;
pub use schedule::{State, is_enabled};

/// The container of the cloud's own store, and the folder in one elsewhere.
pub const PLACE: &str = "control-plane";
/// Bytes that are sealed at once.
const PIECE: usize = 1 << 20;
/// Bytes that a head has at most.
const HEAD: u64 = 64 << 10;
/// Names that are listed at once.
const PAGE: usize = 10_000;

/// The copies in a store.
pub struct Backups {
    objects: Arc<dyn Objects>,
    /// What their names begin with; nothing in the cloud's own store.
    folder: String,
    vault: Vault,
    /// Only the cloud's own store has a change log.
    segments: Option<Segments>,
    /// Where the change log continues the copy that is added next.
    position: Option<Position>,
    /// Other nodes add copies too.
    is_shared: bool,
}

/// What makes pieces a copy.
#[derive(Serialize, Deserialize)]
struct Head {
    pieces: u64,
    /// Of what is sealed in them.
    digest: String,
    /// Which database it is of: what the names of its chunks begin with.
    space: String,
    /// The file of that name, if there was one.
    openrc: Option<String>,
    /// The first segment of the change log that the copy may lack.
    changes: Option<Position>,
}

impl Backups {
    /// Those in the cloud's own store.
    pub fn own(store: Arc<Store>, settings: &Settings) -> Result<Backups> {
        let segments = Some(Segments(Arc::new(Inside::new(store.clone(), change_log::CONTAINER))));
        let objects = Arc::new(Inside::new(store, PLACE));
        let is_shared = settings.cluster.folder.is_some();
        Ok(Backups {
            objects,
            folder: String::new(),
            vault: vault(settings)?,
            segments,
            position: None,
            is_shared,
        })
    }

    /// Those in a store elsewhere, in a folder that only clouds with this `identity.key` have.
    pub fn elsewhere(name: &str, settings: &Settings) -> Result<Backups> {
        let store = settings.chunks.stores.get(name);
        let store =
            store.with_context(|| format!("the configuration has no section [chunks.store.{name}]"))?;
        let (objects, vault) = (Arc::new(Elsewhere::open(store)?), vault(settings)?);
        let key = std::fs::read_to_string(master_key(settings)?)?;
        let whose = Sha256::new().chain_update("kodiak copies of the state").chain_update(key.trim());
        let folder = format!("{PLACE}/{}/", &hex::encode(whose.finalize())[..32]);
        Ok(Backups {
            objects,
            folder,
            vault,
            segments: None,
            position: None,
            is_shared: settings.cluster.folder.is_some(),
        })
    }

    /// When those were made that there are, the oldest first.
    async fn list(&self) -> Result<Vec<String>> {
        // The names of pieces come after those of heads.
        let names = self.objects.list(&self.folder, "", PAGE).await?;
        let times = names.iter().filter_map(|name| name.strip_prefix(&self.folder));
        Ok(times.filter(|time| time.parse::<Timestamp>().is_ok()).map(ToOwned::to_owned).collect())
    }

    fn name(&self, time: &str) -> String {
        format!("{}{time}", self.folder)
    }

    fn piece(&self, time: &str, number: u64) -> String {
        format!("{}pieces/{time}.{number:08}", self.folder)
    }

    /// Empty if it is corrupt, which must not prevent further copies.
    async fn read_head(&self, time: &str, limit: u64) -> Result<Bytes> {
        match self.objects.get(&self.name(time), 0..limit).await {
            Err(error) if error.is_corrupt() => Ok(Bytes::new()),
            bytes => Ok(bytes?),
        }
    }

    /// The head of a copy; none if it was not sealed with this key, or if an older version has made the copy.
    async fn head(&self, time: &str) -> Result<Option<Head>> {
        let sealed = self.read_head(time, HEAD).await?;
        let head = self.vault.unseal_bytes(&purpose_of_head(time), &sealed).ok();
        Ok(head.and_then(|head| serde_json::from_slice(&head).ok()))
    }

    /// Keeps a copy of a file, unless the last one is the same, and the newest ones up to a number. Returns the new copy's time.
    ///
    /// The time is chosen before `snapshot` runs. If two nodes overlap, the copy that is listed last therefore has every
    /// change from before the start of either.
    async fn add(
        &self,
        snapshot: impl Future<Output = Result<File>>,
        about: (&str, Option<String>),
        keep: usize,
    ) -> Result<Option<String>> {
        let (space, openrc) = about;
        let (mut known, mut time) = (self.list().await?, Timestamp::now());
        let mut file = snapshot.await?;
        let digest = digest(&mut file).await?;
        if let Some(last) = known.last()
            && let Some(head) = self.head(last).await?
        {
            // A new cloud whose state was not restored yet must not push out what is to be restored.
            ensure!(
                self.folder.is_empty() || head.space == space,
                "the store holds backups of another deployment with this identity.key: restore them with \
                 `kodiak identity restore --from`, or delete {} if they are no longer needed",
                self.folder
            );
            if head.digest == digest && head.changes == self.position {
                return Ok(None);
            }
            // A restore takes the last name, also after a clock was ahead.
            time = time.max(last.parse::<Timestamp>()?.after(Duration::from_micros(1)));
        }
        let time = time.to_string();
        let pieces = file.metadata().await?.len().div_ceil(PIECE as u64);
        for number in 0..pieces {
            let sealed = self.vault.seal_bytes(&purpose(&time, number, pieces), &next(&mut file).await?)?;
            if let Err(error) = self.objects.put(&self.piece(&time, number), sealed.into()).await {
                if matches!(error, Error::Full(_)) {
                    // Repeated attempts would otherwise take all space that is freed.
                    let _ = self.tidy(&known).await;
                }
                return Err(error.into());
            }
        }
        let changes = self.position.clone();
        let head = serde_json::to_vec(&Head { pieces, digest, space: space.to_owned(), openrc, changes })?;
        let sealed = self.vault.seal_bytes(&purpose_of_head(&time), &head)?;
        self.objects.put(&self.name(&time), sealed.into()).await?;
        known.push(time);
        if let Err(error) = self.expire(&known, keep).await {
            tracing::warn!("failed to delete old database backups: {error:#}");
        }
        Ok(known.pop())
    }

    /// Deletes all but the newest `keep` of the `known` copies.
    async fn expire(&self, known: &[String], keep: usize) -> Result<()> {
        let expired = known.len().saturating_sub(keep.max(1));
        for pair in known.windows(2).take(expired) {
            if self.is_superseded(&pair[0], &pair[1]).await? {
                self.objects.delete(&self.name(&pair[0])).await?;
            }
        }
        self.tidy(&known[expired..]).await
    }

    /// Whether the next copy is of the same database. The last copy of a replaced database never expires, and neither
    /// does a copy made with another key.
    async fn is_superseded(&self, time: &str, next: &str) -> Result<bool> {
        match self.head(time).await? {
            Some(head) => Ok(self.head(next).await?.is_some_and(|next| next.space == head.space)),
            None => self.is_in_old_format(time).await,
        }
    }

    /// Whether a copy without a head was made with this key by an older version. See [`Backups::write`].
    async fn is_in_old_format(&self, time: &str) -> Result<bool> {
        let whole = self.read_head(time, u64::MAX).await?;
        let mut pieces = whole.chunks(PIECE + SEAL);
        let purpose = purpose(time, 0, pieces.len() as u64);
        Ok(pieces.next().is_some_and(|first| self.vault.unseal_data(&purpose, first).is_ok()))
    }

    /// The newest copy that is not known to be of a database other than `space`.
    async fn newest_of<'a>(&self, known: &'a [String], space: &str) -> Result<Option<&'a String>> {
        for time in known.iter().rev() {
            if self.head(time).await?.is_none_or(|head| head.space == space) {
                return Ok(Some(time));
            }
        }
        Ok(None)
    }

    /// Asks for the object itself, because a listing can omit it.
    async fn exists(&self, name: &str) -> Result<bool> {
        match self.objects.get(name, 0..0).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes pieces of copies that are gone, or that were never whole.
    async fn tidy(&self, kept: &[String]) -> Result<()> {
        let (prefix, mut after) = (self.name("pieces/"), String::new());
        let mut exists: HashMap<String, bool> = kept.iter().map(|time| (time.clone(), true)).collect();
        loop {
            let names = self.objects.list(&prefix, &after, PAGE).await?;
            let Some(last) = names.last() else { return Ok(()) };
            after.clone_from(last);
            for name in &names {
                let piece = name.strip_prefix(&prefix).and_then(|piece| piece.rsplit_once('.'));
                let Some((time, _)) = piece else { continue };
                if self.is_shared && may_be_in_progress(time) {
                    continue;
                }
                if !exists.contains_key(time) {
                    // A missing head is evidence only if the store finds the piece.
                    let is_gone = !self.exists(&self.name(time)).await? && self.exists(name).await?;
                    exists.insert(time.to_owned(), !is_gone);
                }
                if !exists[time] {
                    self.objects.delete(name).await?;
                }
            }
        }
    }

    /// Writes a copy to a new file. One that was not sealed here, or not whole and under this name, is refused.
    async fn write(&self, time: &str, file: &Path) -> Result<Option<Head>> {
        let refused = || anyhow!("backup {time} is damaged or was not encrypted with this identity.key");
        let head = self.head(time).await?;
        // Older versions have put the pieces, one after the other, where the head is now. They knew no store elsewhere.
        let whole = match head {
            None if self.folder.is_empty() => self.objects.get(&self.name(time), 0..u64::MAX).await?,
            _ => Bytes::new(),
        };
        let mut old = whole.chunks(PIECE + SEAL);
        let pieces = head.as_ref().map_or(old.len() as u64, |head| head.pieces);
        ensure!(pieces > 0, refused());
        let mut options = OpenOptions::new();
        let mut target = options.write(true).create(true).truncate(true).mode(0o600).open(file).await?;
        for number in 0..pieces {
            let sealed = match old.next() {
                Some(sealed) => whole.slice_ref(sealed),
                None => match self.objects.get(&self.piece(time, number), 0..(PIECE + SEAL) as u64).await {
                    Err(Error::NotFound { .. }) => return Err(refused()),
                    sealed => sealed?,
                },
            };
            let piece = self.vault.unseal_data(&purpose(time, number, pieces), &sealed);
            target.write_all(&piece.map_err(|_| refused())?).await?;
        }
        target.flush().await?;
        target.sync_all().await?;
        Ok(head)
    }

    /// Brings a copy that [`Backups::write`] has written up to date. Returns whether it has a change log.
    async fn replay(&self, head: Option<&Head>, copy: &DatabaseSettings) -> Result<bool> {
        let Some(segments) = &self.segments else { return Ok(false) };
        let Some(position) = head.and_then(|head| head.changes.clone()) else { return Ok(false) };
        let database = Database::open_unmigrated(copy).await?;
        let replayed = segments.replay(&database, &self.vault, position).await;
        database.close().await;
        Ok(replayed.map(|()| true)?)
    }
}

/// Whether another node may still be writing the pieces of this copy.
fn may_be_in_progress(time: &str) -> bool {
    const LONGEST_COPY: Duration = Duration::from_secs(6 * 3600);
    time.parse::<Timestamp>().is_ok_and(|time| Timestamp::now() < time.after(LONGEST_COPY))
}

/// A piece opens only in its place, of its copy, with all the others.
fn purpose(time: &str, number: u64, pieces: u64) -> String {
    format!("piece {number} of {pieces} of the state of {time}")
}

fn purpose_of_head(time: &str) -> String {
    format!("head of the state of {time}")
}

fn master_key(settings: &Settings) -> Result<&Path> {
    let identity = settings.identity.as_ref().context("the configuration has no section [identity]")?;
    Ok(&identity.master_key)
}

fn vault(settings: &Settings) -> Result<Vault> {
    let path = master_key(settings)?;
    Vault::open(path, false)
        .with_context(|| format!("cannot load the backup encryption key {}", path.display()))
}

/// The next bytes of a file that are sealed at once; none at its end.
async fn next(file: &mut File) -> std::io::Result<Vec<u8>> {
    let mut piece = Vec::with_capacity(PIECE);
    file.take(PIECE as u64).read_to_end(&mut piece).await?;
    Ok(piece)
}

/// Of a whole file, which is at its beginning afterwards.
async fn digest(file: &mut File) -> std::io::Result<String> {
    let mut digest = Sha256::new();
    loop {
        let piece = next(file).await?;
        if piece.is_empty() {
            file.rewind().await?;
            return Ok(hex::encode(digest.finalize()));
        }
        digest.update(&piece);
    }
}

/// Closes `database`, whose file is `new`, and moves it to `file`. The previous file stays beside it as `….replaced`.
/// On stable storage when this returns.
async fn replace(file: &Path, database: Database, new: &Path) -> Result<()> {
    truncate_wal(&database).await.with_context(|| format!("cannot close {}", new.display()))?;
    database.close().await;

    if try_exists(file).await? {
        keep_replaced(file).await?;
    }
    // The log of the old file must not be taken for one of the new one.
    for part in ["", "-wal", "-shm"] {
        let old = with_end(file, part);
        if try_exists(&old).await? {
            rename(&old, with_end(&beside(file, "replaced"), part)).await?;
        }
    }
    rename(new, file).await?;
    Ok(File::open(file.parent().unwrap_or(Path::new("."))).await?.sync_all().await?)
}

/// Renames what an earlier restore has replaced to `….replaced.N`. It may be the only current database.
async fn keep_replaced(file: &Path) -> Result<()> {
    let replaced = beside(file, "replaced");
    if !try_exists(&replaced).await? {
        return Ok(());
    }
    let mut numbered = (1..u32::MAX).map(|number| beside(&replaced, &number.to_string()));
    let kept = numbered.find(|name| !name.exists()).context("too many replaced databases")?;
    for part in ["-wal", "-shm", ""] {
        if try_exists(with_end(&replaced, part)).await? {
            rename(with_end(&replaced, part), with_end(&kept, part)).await?;
        }
    }
    complain(format_args!("The database that an earlier restore replaced is now {}.", kept.display()));
    Ok(())
}

/// `control.db.replaced`
pub fn beside(file: &Path, what: &str) -> PathBuf {
    with_end(file, &format!(".{what}"))
}

fn with_end(file: &Path, end: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Puts the copy of this time, or the newest one, in the place of the database of a data folder; its time. Tokens that had ended
/// since then would be good again, so all end.
///
/// Without a time, it also replays the change log, and the result says so.
pub async fn restore(
    backups: Backups,
    (settings, folder): (&Settings, &Path),
    time: Option<String>,
) -> Result<String> {
    migration::recover(settings).await?;
    let known = backups.list().await?;
    ensure!(!known.is_empty(), "the store has no backups for this identity.key");
    // An external store is for recovery into a new deployment, which has a database ID of its own.
    let current = NodeRecord::read(settings)?.filter(|_| backups.folder.is_empty());
    let chosen = match (&time, current) {
        (Some(time), _) => known.iter().find(|known| *known == time),
        (None, Some(current)) => backups.newest_of(&known, &current.id).await?,
        (None, None) => known.last(),
    };
    let chosen =
        chosen.with_context(|| format!("no such backup; available backups:\n  {}", known.join("\n  ")))?;
    let mut restored = settings.clone();
    restored.database.file = beside(&settings.database.file, "restored");
    // Of an attempt that was interrupted.
    for left in ["-wal", "-shm"].map(|part| with_end(&restored.database.file, part)) {
        if try_exists(&left).await? {
            remove_file(&left).await?;
        }
    }
    let head = backups.write(chosen, &restored.database.file).await?;
    let replay = backups.replay(head.as_ref().filter(|_| time.is_none()), &restored.database);
    let is_current = replay.await.with_context(|| {
        format!(
            "cannot apply the changes since backup {chosen}. To give them up, run `kodiak identity restore --copy {chosen}`"
        )
    })?;
    let database = identity::open_database(&restored).await?;
    identity::open(&restored, database.clone()).await?.end_all_tokens().await?;
    stale::correct(&database, settings).await?;
    generation::adopt(&database).await?;
    let id = find_space(&database).await?;
    // Before the file, so that a restore that is killed in between leaves the previous database usable.
    if let Some(id) = id {
        NodeRecord { id, adopt: true }.write(settings)?;
    }
    if let Some(openrc) = head.and_then(|head| head.openrc) {
        data::write_secret(&folder.join(OPENRC), openrc.as_bytes())?;
    }
    replace(&settings.database.file, database, &restored.database.file).await?;
    if !is_current && settings.cluster.folder.is_none() {
        complain(format_args!(
            "Warning: the changes since {chosen} are not in this backup. If you have a newer database, put that in \
             place and run `kodiak database adopt`."
        ));
    }
    Ok(if is_current { format!("{chosen} and the changes since then") } else { chosen.clone() })
}

mod managed;
mod schedule;
mod stale;
#[cfg(test)]
mod tests;
