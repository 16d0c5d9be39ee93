//! Retention and restore of database backups.

use kodiak_service::db::row;
use kodiak_service::testing::MemoryObjects;
use kodiak_service::values;

use super::*;

/// Two pieces and a bit, which differ.
fn state(first: u8) -> Vec<u8> {
    let mut state: Vec<u8> = (0..2 * PIECE + 5).map(|at| (at / 1000) as u8).collect();
    state[0] = first;
    state
}

struct Rig {
    objects: Arc<MemoryObjects>,
    backups: Backups,
    file: PathBuf,
    _folder: tempfile::TempDir,
}

impl Rig {
    fn new(folder: &str) -> Rig {
        let (objects, vault) = (Arc::new(MemoryObjects::default()), Vault::new(&[1; 32]));
        let backups = Backups {
            is_shared: false,
            objects: objects.clone(),
            folder: folder.into(),
            vault,
            segments: None,
            position: None,
        };
        let folder = tempfile::tempdir().unwrap();
        Rig { objects, backups, file: folder.path().join("state"), _folder: folder }
    }

    async fn add(&self, first: u8, space: &str) -> Result<()> {
        std::fs::write(&self.file, state(first)).unwrap();
        self.backups.add(async { Ok(File::open(&self.file).await?) }, (space, None), 2).await.map(drop)
    }

    /// What comes back of the newest one.
    async fn newest(&self) -> Result<Vec<u8>> {
        let time = self.backups.list().await.unwrap().pop().unwrap();
        self.backups.write(&time, &self.file).await?;
        Ok(std::fs::read(&self.file).unwrap())
    }
}

#[tokio::test]
async fn the_newest_copies_are_kept_whole_and_nothing_else() {
    for folder in ["", "of/a/cloud/"] {
        let rig = Rig::new(folder);
        for first in [1, 2, 2, 3] {
            rig.add(first, "a").await.unwrap();
            assert!(rig.newest().await.unwrap() == state(first));
        }
        // Two heads, and three pieces of each.
        assert_eq!(rig.objects.names().len(), 8);
        // Killed before its head is there, one is none; the next one takes away what is left of it.
        assert!(rig.objects.killed_at(5, rig.add(4, "a")).await.is_none());
        assert!(rig.newest().await.unwrap() == state(3));
        rig.add(5, "a").await.unwrap();
        assert!(rig.newest().await.unwrap() == state(5) && rig.objects.names().len() == 8);
    }
}

#[tokio::test]
async fn an_older_snapshot_that_is_stored_later_is_not_the_newest_copy() {
    let mut rig = Rig::new("");
    rig.backups.is_shared = true;
    let slow_snapshot = async {
        let path = rig.file.with_extension("slow");
        std::fs::write(&path, state(1)).unwrap();
        rig.add(2, "a").await.unwrap();
        Ok(File::open(path).await?)
    };

    rig.backups.add(slow_snapshot, ("a", None), 2).await.unwrap();

    assert_eq!(rig.backups.list().await.unwrap().len(), 2);
    assert!(rig.newest().await.unwrap() == state(2));
}

#[tokio::test]
async fn a_copy_that_was_changed_or_is_not_whole_is_refused() {
    for change in 0..3 {
        let rig = Rig::new("of/a/cloud/");
        rig.add(1, "a").await.unwrap();
        let names = rig.objects.names();
        let [head, first, second, _] = names.as_slice() else { panic!("{names:?}") };
        let of = async |name: &str| rig.objects.get(name, 0..u64::MAX).await.unwrap();
        match change {
            0 => rig.objects.damage(first, of(second).await),
            1 => rig.objects.damage(head, of(first).await),
            _ => rig.objects.delete(second).await.unwrap(),
        }
        let refused = rig.newest().await.unwrap_err().to_string();
        assert!(refused.contains("was not encrypted with this identity.key"), "{refused}");
    }
}

#[tokio::test]
async fn a_new_cloud_pushes_out_no_copies_of_a_lost_one() {
    let rig = Rig::new("of/a/cloud/");
    rig.add(1, "lost").await.unwrap();
    assert!(rig.add(2, "new").await.unwrap_err().to_string().contains("restore --from"));
    assert!(rig.newest().await.unwrap() == state(1));
    let own = Rig::new("");
    own.add(1, "before").await.unwrap();
    own.add(2, "restored").await.unwrap();
}

#[tokio::test]
async fn the_last_copy_of_a_replaced_database_does_not_expire() {
    let rig = Rig::new("");
    for (first, space) in [(1, "real"), (2, "real"), (3, "empty"), (4, "empty"), (5, "empty")] {
        rig.add(first, space).await.unwrap();
    }
    let mut restored = Vec::new();
    for time in rig.backups.list().await.unwrap() {
        rig.backups.write(&time, &rig.file).await.unwrap();
        restored.push(std::fs::read(&rig.file).unwrap()[0]);
    }
    assert_eq!(restored, [2, 4, 5]);
}

#[tokio::test]
async fn copies_made_with_another_key_do_not_expire() {
    let mut rig = Rig::new("");
    rig.add(1, "real").await.unwrap();
    let real = rig.objects.names();
    rig.backups.vault = Vault::new(&[2; 32]);
    for first in 2..6 {
        rig.add(first, "new").await.unwrap();
    }
    assert!(real.iter().all(|name| rig.objects.names().contains(name)));
}

#[tokio::test]
async fn a_copy_that_a_listing_omits_keeps_its_pieces() {
    let rig = Rig::new("");
    rig.add(1, "a").await.unwrap();
    rig.backups.tidy(&[]).await.unwrap();
    assert!(rig.newest().await.unwrap() == state(1));
}

#[tokio::test]
async fn copies_of_older_versions_are_restored_and_go_in_their_turn() {
    let rig = Rig::new("");
    let (time, state) = ("2020-12-17T06:00:00.000000Z", state(1));
    let sealed = state.chunks(PIECE).enumerate().map(|(number, piece)| {
        rig.backups.vault.seal_bytes(&purpose(time, number as u64, 3), piece).unwrap()
    });
    rig.objects.damage(time, sealed.collect::<Vec<_>>().concat().into());
    assert!(rig.newest().await.unwrap() == state);
    rig.add(2, "a").await.unwrap();
    assert_eq!(rig.objects.names()[0], time);
    rig.add(3, "a").await.unwrap();
    assert_ne!(rig.objects.names()[0], time);
}

#[tokio::test]
async fn a_restored_file_has_the_commits_that_closing_leaves_in_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| DatabaseSettings { file: folder.path().join(name), ..Default::default() };
    let (restored, installed) = (at("control.db.restored"), at("control.db"));
    let database = Database::open(&restored).await.unwrap();
    generation::adopt(&database).await.unwrap();
    // Two connections that close at the same time also leave the log to each other.
    let other = Database::open_unmigrated(&restored).await.unwrap();
    assert!(other.has_table("generation").await.unwrap());

    replace(&installed.file, database, &restored.file).await.unwrap();

    let copy = at("copy.db");
    std::fs::copy(&installed.file, &copy.file).unwrap();
    let database = Database::open_unmigrated(&copy).await.unwrap();
    let found = row(&mut database.read().await.unwrap(), "SELECT adopted FROM generation", values![]).await;
    assert!(found.unwrap().unwrap().get::<bool>("adopted").unwrap());
}
