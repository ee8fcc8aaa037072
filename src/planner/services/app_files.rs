//! Finds the project files and images of apps that exist only in the cluster.

use std::collections::BTreeSet;

use raptor_model::service::PullPolicy;
use raptor_model::{AppRecords, AppSpec, ServiceSpec};

/// Returns whether `apps` need project files or images that only a cluster or its backup target has.
pub fn have_own_files(apps: &AppRecords) -> bool {
    !kept_manifest_digests(apps).is_empty() || !never_pulled_images(apps).is_empty()
}

/// Returns the digests of the manifests of all kept revisions.
pub fn kept_manifest_digests(apps: &AppRecords) -> BTreeSet<String> {
    apps.values().flat_map(|app| app.all_specs()).filter_map(|spec| spec.manifest.clone()).collect()
}

/// Returns the images in use that are never pulled from a registry.
pub fn never_pulled_images(apps: &AppRecords) -> BTreeSet<String> {
    never_pulled_by(apps.values().flat_map(|record| record.active_specs()))
}

/// Returns the images that are never pulled from a registry, and that only a rollback would need.
pub fn rollback_images(apps: &AppRecords) -> BTreeSet<String> {
    let all = never_pulled_by(apps.values().flat_map(|record| record.all_specs()));
    &all - &never_pulled_images(apps)
}

fn never_pulled_by<'a>(specs: impl IntoIterator<Item = &'a AppSpec>) -> BTreeSet<String> {
    let services = specs.into_iter().flat_map(|spec| spec.services.values());
    let images = services.flat_map(ServiceSpec::images_with_policy);
    let local = images.filter(|(_, policy)| *policy == PullPolicy::Never);
    local.map(|(image, _)| image.to_owned()).collect()
}
