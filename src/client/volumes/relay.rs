//! The command's side of a backup target that it relays to the members. See
//! [`raptor_api::relayed_target`].

use std::io;
use std::pin::pin;

use raptor_api::UpgradedStream;
use raptor_api::error::format_error_chain;
use raptor_api::relayed_target::{
    FileOperation, FileRequest, FileResponse, Frame, RelayTarget, RelayedTarget, VOLUMES_DIRECTORY,
};
use raptor_model::snapshot::is_valid_name;
use raptor_store::backup::BackupLocation;
use raptor_store::backup::backend::BackupBackend;
use raptor_sys::clock::random_bytes;

use crate::connect::agent::Connection;
use crate::error::{CommandError, to_user_error};

/// What the members may do at a relayed target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayAccess {
    ReadOnly,
    ReadWrite,
}

/// A backup target that the members reach through this command.
pub(crate) struct Relay<'a> {
    target: RelayedTarget,
    stream: UpgradedStream,
    backend: &'a dyn BackupBackend,
    access: RelayAccess,
}

impl<'a> Relay<'a> {
    /// Offers `location` to the member behind `connection`.
    pub(crate) async fn open(
        connection: &Connection,
        location: &'a BackupLocation,
        access: RelayAccess,
    ) -> Result<Self, CommandError> {
        let token = u64::from_le_bytes(random_bytes().map_err(|error| to_user_error(&error))?);
        let stream = connection.client.upgrade(&RelayTarget { token }).await?;
        let target = RelayedTarget { node: connection.status.node, token };
        Ok(Self { target, stream, backend: &*location.backend, access })
    }

    /// Returns the name by which requests refer to the target.
    pub(crate) fn name(&self) -> String {
        self.target.to_string()
    }

    /// Serves the members' requests until `work` has finished.
    pub(crate) async fn serve_during<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        tokio::select! {
            done = &mut work => done,
            // The agent reports a broken stream as an error of the work.
            _ = self.serve() => work.await,
        }
    }

    async fn serve(mut self) -> io::Result<()> {
        loop {
            let request = Frame::read(&mut self.stream).await?;
            let response = respond(self.backend, self.access, request).await;
            response.write(&mut self.stream).await?;
        }
    }
}

async fn respond(
    backend: &dyn BackupBackend,
    access: RelayAccess,
    request: Frame<FileRequest>,
) -> Frame<FileResponse> {
    if !is_allowed(&request.head, access) {
        let reason = "a member may only use the backups of volumes".to_owned();
        return Frame::empty(FileResponse::Failed(reason));
    }

    let name = &request.head.name;
    let result = match request.head.operation {
        FileOperation::Read => backend.get(name).await,
        FileOperation::Write => {
            backend.put(name, &request.content).await.map(|()| Some(Vec::new()))
        }
        FileOperation::Delete => backend.delete(name).await.map(|()| Some(Vec::new())),
    };
    match result {
        Ok(Some(content)) => Frame { head: FileResponse::Done, content },
        Ok(None) => Frame::empty(FileResponse::Missing),
        Err(error) => Frame::empty(FileResponse::Failed(format_error_chain(&error))),
    }
}

/// Returns whether `request` stays within the target's directory of volumes, and within `access`.
/// A member must not reach the operator's other files.
fn is_allowed(request: &FileRequest, access: RelayAccess) -> bool {
    let Some((first, rest)) = request.name.split_once('/') else { return false };
    let is_inside = first == VOLUMES_DIRECTORY && rest.split('/').all(is_valid_name);
    is_inside && (access == RelayAccess::ReadWrite || request.operation == FileOperation::Read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_serves_only_the_directory_of_volumes() {
        let request = |operation, name: &str| FileRequest { operation, name: name.to_owned() };
        let pack = "volumes/5af6/shop-45/data/f3/f35c";

        assert!(is_allowed(&request(FileOperation::Write, pack), RelayAccess::ReadWrite));
        assert!(is_allowed(&request(FileOperation::Read, pack), RelayAccess::ReadOnly));
        for operation in [FileOperation::Write, FileOperation::Delete] {
            assert!(!is_allowed(&request(operation, pack), RelayAccess::ReadOnly));
        }
        for name in
            ["a.raptor", "notes/a", "/volumes/a", "volumes/../a", "volumes//a", "volumes/a?b"]
        {
            assert!(
                !is_allowed(&request(FileOperation::Read, name), RelayAccess::ReadWrite),
                "{name}"
            );
        }
    }
}
