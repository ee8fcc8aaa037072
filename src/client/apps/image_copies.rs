//! Waits until the images that a deploy has uploaded would survive the loss of a member.

use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::request::ListImages;
use raptor_model::AppSpec;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_sys::retry::retry_until;
use raptor_sys::wait::announce_if_slow;

use crate::session::Session;

/// The members have copied the images during the whole rollout, so little should be left.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until two full members have each image of `app` that no registry has. The copies continue
/// without this command, so a timeout is only a warning.
pub(super) async fn wait_for_second_copies(session: &Session, client: &ApiClient, app: &AppSpec) {
    let mut runtimes = app.services.values().map(|service| &service.runtime);
    if !runtimes.any(|runtime| matches!(runtime, Runtime::Docker { pull: PullPolicy::Never, .. })) {
        return;
    }

    let copied = retry_until(COPY_TIMEOUT, POLL_INTERVAL, || async {
        let images = client.call(&ListImages).await.ok()?;
        let mut own = images.iter().filter(|image| image.apps.contains(&app.name));
        if own.any(|image| image.lacks_second_copy) { None } else { Some(()) }
    });
    if announce_if_slow("a second member to get the images", copied).await.is_none() {
        session.note(&format!(
            "warning: the images of {} may still be on only one member; see `raptor image ls`",
            app.name
        ));
    }
}
