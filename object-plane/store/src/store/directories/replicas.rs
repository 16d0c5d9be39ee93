//! Quorum reads and writes of the record of an account or container.

use kodiak_storage_api::{
    Directory, DirectoryChange, DirectoryInfo, DirectoryKey, DirectoryWrite, Mode, NodeError, Replica, Tree,
};

use crate::boxed;
use crate::observe::record::Timer;
use crate::store::{Store, StoreError, Weakness, missing_record, quorum};

/// Times a record is changed again because another change has a newer time.
pub(in crate::store) const CHANGE_ATTEMPTS: usize = 8;
const DISPUTED: &str = "too few replicas responded to confirm a deletion";

impl Store {
    /// Changes a record, at a majority, by a time that is newer than that of what it replaces: proxies' clocks
    /// differ, and a change with an older time would be taken without having an effect.
    #[boxed]
    pub(in crate::store) async fn change(
        &self,
        key: DirectoryKey,
        name: &str,
        change: DirectoryChange,
    ) -> Result<(DirectoryInfo, Created), StoreError> {
        let mut created = Created { somewhere: false, everywhere: false };
        for _ in 0..CHANGE_ATTEMPTS {
            let timestamp = self.clock.now();
            let write = |_, replica: Replica| {
                let write = DirectoryWrite { key, name: name.to_owned(), timestamp, change: change.clone() };
                async move { replica.node.write_directory(replica.device, write).await }
            };
            let map = self.map.load_full();
            let replicas = match Tree::of_directory(name) {
                Tree::Accounts => map.account_replicas(key),
                _ => map.container_replicas(key),
            };
            let answers = match missing_record::write(replicas, key, write).await {
                Err(NodeError::OldMap) => {
                    self.newer_map(&map).await?;
                    continue;
                }
                answers => answers?,
            };
            created.somewhere |= answers.iter().any(|(_, created)| *created);
            created.everywhere |= answers.iter().all(|(_, created)| *created);
            let merged = merge(answers.into_iter().map(|(info, _)| info));
            let info = merged.ok_or_else(|| StoreError::Unavailable("no replica responded".into()))?;
            let newest = info.directory.newest();
            self.clock.observe(newest);
            let effective = match change {
                DirectoryChange::Delete => !info.directory.exists(),
                _ => newest <= timestamp,
            };
            if effective || self.weakness == Weakness::LostChanges {
                return Ok((info, created));
            }
        }
        Err(StoreError::Unavailable("too many concurrent updates".into()))
    }

    /// What is known of a directory. If unreachable replicas decide whether it was deleted, an empty one counts as
    /// deleted. Entries prove nothing either way, because their replica may have missed their deletion too.
    #[boxed]
    pub(in crate::store) async fn directory(
        &self,
        replicas: &[Replica],
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError> {
        let (mut infos, deletion) = self.ask_directory(replicas, key).await?;
        let rows = infos.iter().any(|info| info.directory.exists() && info.stats.rows > 0);
        // An `available` container is deleted only by all its replicas.
        let needs_all = |info: &DirectoryInfo| self.map().mode(info.directory.policy) == Ok(Mode::Available);
        match deletion {
            Deletion::Refused => infos.retain(|info| info.directory.exists()),
            Deletion::Disputed if rows && infos.iter().all(needs_all) => {
                infos.retain(|info| info.directory.exists())
            }
            Deletion::Disputed if rows => return Err(NodeError::Unavailable(DISPUTED.into())),
            Deletion::Disputed | Deletion::None => {}
        }
        Ok(merge(infos.into_iter()))
    }

    /// As [`Store::directory`], where a dispute is no answer: what is written down must be true.
    pub(in crate::store) async fn undisputed(
        &self,
        replicas: &[Replica],
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, StoreError> {
        let (mut infos, deletion) = self.ask_directory(replicas, key).await?;
        match deletion {
            Deletion::None => {}
            Deletion::Refused => infos.retain(|info| info.directory.exists()),
            Deletion::Disputed => return Err(StoreError::Unavailable(DISPUTED.into())),
        }
        match merge(infos.into_iter()) {
            Some(info) => self.with_shards(info).await.map(Some),
            None => Ok(None),
        }
    }

    /// What anybody knows of a container whose policy is `available`, where too few replicas answer.
    #[boxed]
    pub(in crate::store) async fn available_container(
        &self,
        replicas: &[Replica],
        key: DirectoryKey,
    ) -> Option<DirectoryInfo> {
        let ask = |_, replica: Replica| async move { replica.node.read_directory(replica.device, key).await };
        let answers = quorum::read_any(replicas, ask).await.ok()?;
        let info = merge(answers.into_iter().filter_map(|(_, info)| info))?;
        let mode = self.map().mode(info.directory.policy).ok()?;
        (mode == Mode::Available).then_some(info)
    }

    #[boxed]
    async fn ask_directory(
        &self,
        replicas: &[Replica],
        key: DirectoryKey,
    ) -> Result<(Vec<DirectoryInfo>, Deletion), NodeError> {
        if let [only] = replicas {
            let info = Timer::read(only).time(only.node.read_directory(only.device, key)).await?;
            return Ok((info.into_iter().collect(), Deletion::None));
        }
        let ask = |_, replica: Replica| async move { replica.node.read_directory(replica.device, key).await };
        let mut answers = quorum::read(replicas, ask).await?;
        let verdict = |answers: &[(usize, Option<DirectoryInfo>)]| {
            let infos: Vec<&DirectoryInfo> = answers.iter().filter_map(|(_, info)| info.as_ref()).collect();
            deletion(&infos, replicas.len() - answers.len(), replicas.len())
        };
        if verdict(&answers) == Deletion::Disputed {
            let asked: Vec<usize> = answers.iter().map(|(index, _)| *index).collect();
            for (index, replica) in replicas.iter().enumerate().filter(|(index, _)| !asked.contains(index)) {
                if let Ok(info) = replica.node.read_directory(replica.device, key).await {
                    answers.push((index, info));
                }
            }
        }
        let deletion = match self.weakness {
            Weakness::MinorityDeletes => Deletion::None,
            _ => verdict(&answers),
        };
        Ok((answers.into_iter().filter_map(|(_, info)| info).collect(), deletion))
    }
}

/// Which of the replicas that answered did not have a directory before.
#[derive(Clone, Copy)]
pub(in crate::store) struct Created {
    pub(super) somewhere: bool,
    pub(super) everywhere: bool,
}

/// What replicas say of a directory that some have deleted and others have not.
#[derive(PartialEq, Eq, Debug)]
enum Deletion {
    /// They do not differ, or a majority has deleted it.
    None,
    /// Only a minority has: the deletion was refused.
    Refused,
    /// It depends on those that have not answered.
    Disputed,
}

fn deletion(infos: &[&DirectoryInfo], unknown: usize, replicas: usize) -> Deletion {
    let exists = |info: &&&DirectoryInfo| info.directory.exists();
    let Some(created) = infos.iter().filter(exists).map(|info| info.directory.created).max() else {
        return Deletion::None;
    };
    let later = infos.iter().filter(|info| info.directory.deleted >= created).count();
    let majority = quorum::majority(replicas);
    if later == 0 || later >= majority {
        Deletion::None
    } else if later + unknown >= majority {
        Deletion::Disputed
    } else {
        Deletion::Refused
    }
}

/// What several replicas know together: the newest of each field, and the totals of the fullest.
pub(in crate::store) fn merge(infos: impl Iterator<Item = DirectoryInfo>) -> Option<DirectoryInfo> {
    let merged = infos.reduce(|mut a, b| {
        if b.directory.created > a.directory.created {
            a.directory.policy = b.directory.policy;
        }
        let Directory { created, deleted, headers, .. } = b.directory;
        a.directory.created = a.directory.created.max(created);
        a.directory.deleted = a.directory.deleted.max(deleted);
        for (name, value) in headers {
            let newer = a.directory.headers.get(&name).is_none_or(|held| held.timestamp < value.timestamp);
            if newer {
                a.directory.headers.insert(name, value);
            }
        }
        if b.stats.rows > a.stats.rows {
            a.stats = b.stats;
        }
        a
    });
    merged.map(|mut info| {
        // Those that a replica has which does not know of a deletion yet.
        info.directory.drop_old_headers();
        info
    })
}
