//! Tells an unmounted `file` back end from an empty one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kodiak_service::db::{Database, Select};
use kodiak_service::{Error, Result, values};

use crate::drivers::{Driver, FileDriver, Late};
use crate::model::{Volume, VolumeStatus};

/// Opens the `file` back end of a pool. While its folder is empty although the pool has volumes, the back end is unavailable.
pub(super) async fn open(db: &Database, pool: String, folder: &Path) -> Result<Box<dyn Driver>> {
    match open_if_mounted(db.clone(), pool.clone(), folder.to_owned()).await {
        Err(Error::Unavailable(_)) => {
            let (db, folder) = (db.clone(), folder.to_owned());
            let retry =
                Box::new(move || Box::pin(open_if_mounted(db.clone(), pool.clone(), folder.clone())) as _);
            Ok(Box::new(Late::new(retry)))
        }
        opened => opened,
    }
}

async fn open_if_mounted(db: Database, pool: String, folder: PathBuf) -> Result<Box<dyn Driver>> {
    let is_empty = match std::fs::read_dir(&folder) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    if is_empty && let Some(volume) = volume_with_data(&db, &pool).await? {
        tracing::error!(
            pool,
            folder = %folder.display(),
            volume = volume.id,
            "the backend's folder is empty, but the backend has volumes. Mount the folder. If the data is lost, create a \
             file named `empty` in the folder"
        );
        return Err(Error::Unavailable("The volume backend's storage is not mounted.".into()));
    }
    Ok(Box::new(FileDriver::open(&folder).map_err(Error::internal)?))
}

/// A volume that must have a file. In the other states, a task may be replacing the file or may have failed to create it.
async fn volume_with_data(db: &Database, pool: &str) -> Result<Option<Volume>> {
    use VolumeStatus::{
        Attaching, Available, AwaitingTransfer, BackingUp, Detaching, InUse, Reserved, Uploading,
    };
    let states =
        values![Available, Reserved, Attaching, InUse, Detaching, BackingUp, Uploading, AwaitingTransfer];
    let select =
        Select::<Volume>::new().equal("host", pool).and("status IN (?, ?, ?, ?, ?, ?, ?, ?)", states);
    Ok(select.first(&mut *db.read().await?).await?)
}
