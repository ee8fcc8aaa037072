//! Checks that `volumes_from` can share all volumes of the services that it names, before any task
//! of a new revision starts.
//!
//! A `VOLUME` of an image cannot be shared, and is unknown until a member has that image. So the
//! images of those services are fetched first.

use std::collections::BTreeSet;

use raptor_model::{AttemptFailure, ServiceName};

use crate::services::plan::view::AppView;

/// What a service expects through `volumes_from`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumesFrom {
    /// The services whose volumes it expects.
    pub services: BTreeSet<ServiceName>,
    /// The paths in its containers at which it really mounts something.
    pub mounted_paths: BTreeSet<String>,
}

impl VolumesFrom {
    /// Explains why the service lacks the unnamed volume that `owner` has at `path`. Returns `None`
    /// if it does not expect that volume, or mounts something else there.
    pub(crate) fn explain_lack(&self, owner: &ServiceName, path: &str) -> Option<String> {
        if !self.services.contains(owner) || self.mounted_paths.contains(path) {
            return None;
        }
        Some(format!(
            "`volumes_from` cannot share the VOLUME {path} of the image of {owner}: mount a named \
             volume at {path} in {owner}, or replace `volumes_from` with `volumes`"
        ))
    }
}

/// Returns a service that would lack a volume, according to the images that members have fetched.
pub(super) fn find_lack(view: &AppView) -> Option<AttemptFailure> {
    for (name, target) in view.services() {
        let Some(expected) = &target.volumes_from else { continue };
        for fetch in &view.fetches {
            let owner = view.service(&fetch.service);
            if owner.is_none_or(|owner| owner.fingerprint != fetch.fingerprint) {
                continue;
            }

            let mut paths = fetch.unnamed_volume_paths.iter();
            if let Some(reason) = paths.find_map(|path| expected.explain_lack(&fetch.service, path))
            {
                return Some(AttemptFailure::without_member(name, reason));
            }
        }
    }
    None
}

/// Returns the services whose images must be fetched before the target revision may start a task.
/// The volumes of a service that already has a task are recorded in the document.
pub(super) fn unchecked_services(view: &AppView) -> BTreeSet<&ServiceName> {
    let mut unchecked = BTreeSet::new();
    let expectations = view.services().filter_map(|(_, target)| target.volumes_from.as_ref());
    for service in expectations.flat_map(|expected| &expected.services) {
        let has_image = view.service(service).is_some_and(|target| target.needs_docker);
        if has_image && view.current_tasks(service).next().is_none() {
            unchecked.insert(service);
        }
    }
    unchecked
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::plan::placement::testing::node;
    use crate::services::plan::tests::{plan, target, update};
    use crate::services::plan::{ServiceTarget, Step};

    /// Returns the first deploy of `web`, and of `backup`, which expects the volumes of `web`.
    fn first_deploy() -> AppView {
        let web = ServiceTarget { needs_docker: true, ..target(1, "2") };
        let expected = VolumesFrom {
            services: ["web".into()].into(),
            mounted_paths: ["/named".to_owned()].into(),
        };
        let backup = ServiceTarget { volumes_from: Some(expected), ..target(1, "2") };

        let mut view = update(target(0, "1"), web, Vec::new());
        view.last_good = None;
        view.revisions.get_mut("b").unwrap().insert("backup".into(), backup);
        view
    }

    fn with_image_volume(path: &str) -> AppView {
        let mut view = first_deploy();
        view.assume_fetched(&"web".into(), 1, node(1));
        view.fetches[0].unnamed_volume_paths.insert(path.to_owned());
        view
    }

    #[test]
    fn nothing_starts_before_the_image_is_known() {
        let steps = plan(&first_deploy()).steps;
        assert!(matches!(steps[..], [Step::Fetch { .. }]), "{steps:?}");

        let steps = plan(&with_image_volume("/named")).steps;
        assert!(matches!(steps[..], [Step::Start { .. }, Step::Start { .. }]), "{steps:?}");
    }

    #[test]
    fn volume_of_the_image_fails_the_deploy_and_nothing_starts_afterwards() {
        let mut view = with_image_volume("/data");
        let steps = plan(&view).steps;
        let [Step::Fail { failure, .. }] = &steps[..] else { panic!("{steps:?}") };
        assert!(failure.to_string().starts_with("backup: `volumes_from` cannot share"));

        view.failed.insert(view.desired.clone());
        assert_eq!(plan(&view).steps, []);
    }
}
