//! Backups over plain HTTP (`PUT`, `GET`, `DELETE`) and `WebDAV`, which needs folders to be created first
//! (RFC 4918).

use reqwest::{Method, StatusCode, Url};

use crate::backup::credentials::Credentials;
use crate::backup::error::BackupStoreError;
use crate::backup::http_store::HttpStore;
use crate::backup::store::{BackupStore, StoreFuture, with_scheme};

pub(super) struct WebDav {
    web: HttpStore,
    makes_folders: bool,
}

impl WebDav {
    /// Plain HTTP.
    pub(super) fn plain(
        url: Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupStoreError> {
        Ok(Self { web: HttpStore::open(url, credentials)?, makes_folders: false })
    }

    /// `webdav://`, and `webdavs://` over TLS.
    pub(super) fn open(
        url: &Url,
        credentials: Option<Credentials>,
    ) -> Result<Self, BackupStoreError> {
        let web = HttpStore::open(with_scheme(url, url.scheme() == "webdavs")?, credentials)?;
        Ok(Self { web, makes_folders: true })
    }

    /// Creates the folder and its parents. Errors about existing ones do not matter.
    async fn make_folders(&self, step: &str) -> Result<(), BackupStoreError> {
        let place = self.web.url("./")?;
        let mut path = String::from("/");
        for part in place.path().split('/').filter(|part| !part.is_empty()) {
            path.push_str(part);
            path.push('/');
            let mut url = place.clone();
            url.set_path(&path);
            let method = Method::from_bytes(b"MKCOL")
                .map_err(|error| self.web.fail(step, error.to_string()))?;
            self.web.send(step, self.web.request(method, url)).await?;
        }
        Ok(())
    }
}

impl BackupStore for WebDav {
    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Vec<u8>>> {
        Box::pin(async move {
            let step = format!("read {name}");
            let request = self.web.request(Method::GET, self.web.url(name)?);
            let answer = self.web.send(&step, request).await?;
            match answer.status {
                status if status.is_success() => Ok(Some(answer.body)),
                StatusCode::NOT_FOUND | StatusCode::GONE => Ok(None),
                _ => Err(self.web.refused(&step, &answer)),
            }
        })
    }

    fn put<'a>(&'a self, name: &'a str, bytes: &'a [u8]) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let step = format!("write {name}");
            let url = self.web.url(name)?;
            let put = || self.web.request(Method::PUT, url.clone()).body(bytes.to_vec());
            let mut answer = self.web.send(&step, put()).await?;
            let lacks_folder =
                [StatusCode::CONFLICT, StatusCode::NOT_FOUND].contains(&answer.status);
            if lacks_folder && self.makes_folders {
                self.make_folders(&step).await?;
                answer = self.web.send(&step, put()).await?;
            }
            let is_done = answer.status.is_success();
            if is_done { Ok(()) } else { Err(self.web.refused(&step, &answer)) }
        })
    }

    /// A plain server may answer with a page of links.
    fn listing(&self) -> StoreFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let step = "list the backups";
            let method = if self.makes_folders { &b"PROPFIND"[..] } else { b"GET" };
            let method = Method::from_bytes(method)
                .map_err(|error| self.web.fail(step, error.to_string()))?;
            let request = self.web.request(method, self.web.url("./")?).header("depth", "1");
            let answer = self.web.send(step, request).await?;
            let is_done = answer.status.is_success();
            if is_done { Ok(answer.body) } else { Err(self.web.refused(step, &answer)) }
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let step = format!("remove {name}");
            let request = self.web.request(Method::DELETE, self.web.url(name)?);
            let answer = self.web.send(&step, request).await?;
            match answer.status {
                status if status.is_success() => Ok(()),
                StatusCode::NOT_FOUND | StatusCode::GONE => Ok(()),
                _ => Err(self.web.refused(&step, &answer)),
            }
        })
    }
}
