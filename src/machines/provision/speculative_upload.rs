//! Uploads raptor's program while the machine is still being checked. The upload takes most of the time of
//! provisioning, and this also saves the round trip of a session.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::Notify;

use crate::provision::install::release_name;
use crate::provision::spec::{ProvisionSpec, RaptorBinary};
use crate::ssh::{FileContent, Host, HostError, Upload, Uploaded};

/// The result of the upload; `None` if there was none.
type UploadResult = Option<Result<Uploaded, HostError>>;

/// On a new machine the upload starts at once; on others only the connection is prepared.
pub(super) struct SpeculativeUpload<'a> {
    copying: BoxFuture<'a, UploadResult>,
    permission: Arc<Notify>,
    copied: Option<UploadResult>,
}

impl<'a> SpeculativeUpload<'a> {
    /// Only for root: for other users, the probe must first find a way to root. Existing files are not
    /// replaced before [`Self::take`].
    pub(super) fn new(host: &'a dyn Host, spec: &'a ProvisionSpec) -> Self {
        let permission = Arc::new(Notify::new());
        let waits_for = (!spec.is_new).then(|| Arc::clone(&permission));
        let copying = Box::pin(async move {
            let join = spec.join.as_ref().filter(|_| spec.is_root)?;
            let mut copy = copy(spec, &join.program, false);
            copy.permission = waits_for;
            Some(host.upload(copy).await)
        });
        Self { copying, permission, copied: None }
    }

    /// Runs `work` and the upload at the same time.
    pub(super) async fn beside<Done>(&mut self, work: impl Future<Output = Done>) -> Done {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                copied = &mut self.copying, if self.copied.is_none() => self.copied = Some(copied),
            }
        }
    }

    /// Waits until the upload is complete.
    pub(super) async fn take(self) -> UploadResult {
        self.permission.notify_one();
        match self.copied {
            Some(copied) => copied,
            None => self.copying.await,
        }
    }
}

/// The upload of the program to the folder of its release.
pub(super) fn copy(spec: &ProvisionSpec, program: &RaptorBinary, sudo: bool) -> Upload {
    Upload {
        source: FileContent::File(program.path.clone()),
        destination: spec.layout.release(&release_name(&program.version, &program.sha256)),
        mode: 0o755,
        sha256: Some(program.sha256.clone()),
        sudo,
        observer: None,
        permission: None,
    }
}
