//! The images that the apps of the document need.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::{AppRecord, AppRecords, AppSpec, ServiceSpec};

fn specs(record: &AppRecord, with_old: bool) -> Vec<&AppSpec> {
    if with_old { record.all_specs().collect() } else { record.current_specs().collect() }
}

fn of_service(service: &ServiceSpec) -> impl Iterator<Item = (&str, PullPolicy)> {
    let runtime = match &service.runtime {
        Runtime::Docker { image, pull } => Some((image.as_str(), *pull)),
        Runtime::Process => None,
    };
    let policy = runtime.map(|(_, pull)| pull).unwrap_or_default();
    let before = service.pre_start.iter().filter_map(|command| command.image.as_deref());
    runtime.into_iter().chain(before.map(move |image| (image, policy)))
}

/// The images by reference, each with its apps. `with_old` adds the revisions that are kept for a rollback.
pub(super) fn app_images(apps: &AppRecords, with_old: bool) -> BTreeMap<String, Vec<String>> {
    let mut images: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (app, record) in apps {
        for spec in specs(record, with_old) {
            for (image, _) in spec.services.values().flat_map(of_service) {
                images.entry(image.to_owned()).or_default().insert(app.clone());
            }
        }
    }
    images.into_iter().map(|(image, apps)| (image, apps.into_iter().collect())).collect()
}

/// When a service that needs `image` asks a registry for it.
pub(super) fn policy_of(apps: &AppRecords, image: &str) -> PullPolicy {
    let specs = apps.values().flat_map(|record| specs(record, true));
    let mut services = specs.flat_map(|spec| spec.services.values());
    let policy = |service: &ServiceSpec| {
        of_service(service).find(|(known, _)| *known == image).map(|(_, policy)| policy)
    };
    services.find_map(policy).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_of_old_revisions_are_needed_for_a_rollback() {
        let revision = |image: &str, pull| {
            let runtime = Runtime::Docker { image: image.to_owned(), pull };
            let service = ServiceSpec { runtime, ..ServiceSpec::default() };
            let services = [("web".to_owned(), service)].into();
            AppSpec { services, ..AppSpec::default() }.to_canonical_json()
        };
        let revisions = [("old", PullPolicy::Never), ("new", PullPolicy::Missing)];
        let revisions = revisions.map(|(name, pull)| (name.into(), revision(name, pull).into()));
        let record = AppRecord {
            desired: "new.2".into(),
            revisions: revisions.into(),
            ..AppRecord::default()
        };
        let apps = AppRecords::from([("shop".to_owned(), record)]);
        let names = |with_old| app_images(&apps, with_old).into_keys().collect::<Vec<_>>();
        assert_eq!(
            (names(false), names(true)),
            (vec!["new".to_owned()], vec!["new".to_owned(), "old".to_owned()])
        );
        assert_eq!(policy_of(&apps, "old"), PullPolicy::Never);
        assert_eq!(policy_of(&apps, "other"), PullPolicy::Missing);
    }
}
