//! Waits until the images and files that a deploy has uploaded would survive the loss of a member.

use std::time::Duration;

use raptor_api::request::{HasSecondCopy, ListImages};
use raptor_api::{AgentError, ApiClient, ClientError};
use raptor_model::service::PullPolicy;
use raptor_model::{AppSpec, ServiceSpec};
use raptor_sys::retry::retry_until;
use raptor_sys::wait::announce_if_slow;

use crate::session::Session;

/// The members have copied the uploads during the whole rollout, so little should be left.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until two full members have the project files of `app`, and each image that no registry
/// has. The copies continue without this command, so a timeout is only a warning.
pub(super) async fn wait_for_second_copies(session: &Session, client: &ApiClient, app: &AppSpec) {
    let copied = retry_until(COPY_TIMEOUT, POLL_INTERVAL, || async {
        let is_safe = are_images_copied(client, app).await && are_files_copied(client, app).await;
        if is_safe { Some(()) } else { None }
    });
    if announce_if_slow("a second member to get the images and files", copied).await.is_none() {
        session.note(&format!(
            "warning: the images or files of {} may still be on only one member; see `raptor image ls`",
            app.name
        ));
    }
}

async fn are_images_copied(client: &ApiClient, app: &AppSpec) -> bool {
    let mut images = app.services.values().flat_map(ServiceSpec::images_with_policy);
    if images.all(|(_, policy)| policy != PullPolicy::Never) {
        return true;
    }

    let Ok(images) = client.call(&ListImages).await else { return false };
    !images.iter().any(|image| image.apps.contains(&app.name) && image.lacks_second_copy)
}

async fn are_files_copied(client: &ApiClient, app: &AppSpec) -> bool {
    let Some(manifest) = app.manifest.clone() else { return true };
    match client.call(&HasSecondCopy { manifest }).await {
        Ok(is_copied) => is_copied,
        // The agent of the previous release cannot tell.
        Err(error) => matches!(error, ClientError::Rejected(AgentError::NotFound(_))),
    }
}
