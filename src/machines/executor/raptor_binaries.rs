//! Finds raptor's program for machines of another architecture among the cluster's artefacts.

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::request::GetArtefact;
use raptor_model::BUILD;

use crate::config::{Artefact, ArtefactStore};
use crate::executor::batch::BatchContext;
use crate::provision::RaptorBinary;

const STEP: &str = "find raptor's program for it";

impl BatchContext {
    /// Returns the program for `architecture`, as `uname -m` prints it, or `None`.
    pub(super) async fn program_for(&self, architecture: &str) -> Result<Option<RaptorBinary>> {
        let artefacts = &self.executor.config().artefacts;
        let fits = |artefact: &&Artefact| artefact.target.as_deref() == Some(architecture);
        let Some(artefact) = artefacts.values().find(fits) else { return Ok(None) };
        let path = self.artefact(&artefact.sha256).await?;
        let sha256 = artefact.sha256.clone();
        Ok(Some(RaptorBinary { path, sha256, version: BUILD.to_owned() }))
    }

    /// The file of an artefact, from this home or from a member.
    async fn artefact(&self, digest: &str) -> Result<PathBuf> {
        let store = ArtefactStore::new(self.executor.home());
        let missing = || anyhow!("the artefact {digest} is missing").context(STEP);
        if let Some(path) = store.find(digest) {
            return Ok(path);
        }
        let client = self.gate.client().ok_or_else(missing)?;
        let bytes =
            client.download(&GetArtefact { digest: digest.to_owned() }).await.context(STEP)?;
        let (keeper, named) = (store.clone(), digest.to_owned());
        let kept = tokio::task::spawn_blocking(move || {
            let mut incoming = keeper.begin(&named)?;
            incoming.write(&bytes)?;
            incoming.finish()
        });
        kept.await.context(STEP)?.context(STEP)?;
        store.find(digest).ok_or_else(missing)
    }
}
