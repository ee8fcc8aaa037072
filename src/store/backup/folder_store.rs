//! Backups in a folder of this computer.

use std::io::ErrorKind;
use std::path::PathBuf;

use raptor_sys::files;

use crate::backup::catalog::ARCHIVE_SIZE_MAX;
use crate::backup::error::BackupStoreError;
use crate::backup::store::{BackupStore, StoreFuture};

pub(super) struct FolderStore(PathBuf);

impl FolderStore {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    fn fail(&self, step: String) -> impl FnOnce(String) -> BackupStoreError {
        let place = self.0.display().to_string();
        move |why| BackupStoreError { place, step, why }
    }
}

impl BackupStore for FolderStore {
    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Vec<u8>>> {
        let (path, fail) = (self.0.join(name), self.fail(format!("read {name}")));
        Box::pin(async move {
            let work = move || files::read_bounded(&path, ARCHIVE_SIZE_MAX);
            match tokio::task::spawn_blocking(work).await {
                Ok(Ok(bytes)) => Ok(Some(bytes)),
                Ok(Err(error)) if error.source.kind() == ErrorKind::NotFound => Ok(None),
                Ok(Err(error)) => Err(fail(error.source.to_string())),
                Err(error) => Err(fail(error.to_string())),
            }
        })
    }

    fn put<'a>(&'a self, name: &'a str, bytes: &'a [u8]) -> StoreFuture<'a, ()> {
        let (folder, path, bytes) = (self.0.clone(), self.0.join(name), bytes.to_vec());
        let fail = self.fail(format!("write {name}"));
        Box::pin(async move {
            let work = move || {
                files::create_folder(&folder)?;
                files::write_atomic(&path, &bytes)
            };
            match tokio::task::spawn_blocking(work).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => Err(fail(error.source.to_string())),
                Err(error) => Err(fail(error.to_string())),
            }
        })
    }

    fn listing(&self) -> StoreFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let fail =
                |error: std::io::Error| self.fail("list the backups".to_owned())(error.to_string());
            let mut entries = tokio::fs::read_dir(&self.0).await.map_err(fail)?;
            let mut names = Vec::new();
            while let Some(entry) = entries.next_entry().await.map_err(fail)? {
                names.extend_from_slice(entry.file_name().as_encoded_bytes());
                names.push(b'\n');
            }
            Ok(names)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            match tokio::fs::remove_file(self.0.join(name)).await {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    Err(self.fail(format!("remove {name}"))(error.to_string()))
                }
                _ => Ok(()),
            }
        })
    }
}
