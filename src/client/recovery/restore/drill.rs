//! Turns a restore into a drill, whose cluster changes nothing outside itself.

use raptor_machines::ssh::shell::quote;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::sections::CONFIG_SECTION;
use raptor_model::{ClusterRecords, FieldChangeError, Name};
use raptor_planner::app_fields::IntentFields;
use raptor_planner::services::desired::with_pre_start_jobs;
use serde_json::{Value, json};

use crate::configuration;
use crate::error::{CommandError, to_user_error};
use crate::session::Session;

pub(super) const DRILL_COMPUTE_TYPE: &str = raptor_model::Platform::CURRENT.default_compute_type();

const DRILL_SUFFIX: &str = "-drill";

/// The length at which the cluster's name is truncated, so that the name with [`DRILL_SUFFIX`] is
/// still valid.
const MAX_STEM_LENGTH: usize = 57;

/// Returns the name of the cluster that a drill of `cluster` creates.
pub(super) fn drill_name(cluster: &Name) -> Name {
    let stem: String = cluster.as_str().chars().take(MAX_STEM_LENGTH).collect();
    Name::from_hostname(&format!("{stem}{DRILL_SUFFIX}"))
}

/// Turns off in `document` everything that members do by themselves: stops the services, pauses
/// the rules, removes hooks, backup targets and notification targets, and orders no certificates
/// from others.
pub(super) fn disable_automation(
    session: &Session,
    document: &mut ClusterRecords,
) -> Result<(), CommandError> {
    // Hooks in the user's own configuration file would run too.
    let own = configuration::load_trusted(session, None)?.config.hooks;
    disable_in_document(document, own.keys());
    stop_all_services(document).map_err(|error| to_user_error(&error))
}

/// Stops every service and job in `document`. They have their real secrets, with which they could
/// send e-mail or write to a production database.
fn stop_all_services(document: &mut ClusterRecords) -> Result<(), FieldChangeError> {
    for (app, record) in document.deployed_apps() {
        // A requested run of a job starts even if the job is stopped.
        IntentFields(&app).job_triggers().unset().apply(document.raw_mut())?;
        for spec in record.all_specs() {
            for service in with_pre_start_jobs(spec).services.keys() {
                IntentFields(&app).stopped().entry(service).set(&true).apply(document.raw_mut())?;
            }
        }
    }
    Ok(())
}

/// Makes the changes of [`disable_automation`]. `own_hooks` are the names of local hooks, which it
/// overrides.
fn disable_in_document<'h>(
    document: &mut ClusterRecords,
    own_hooks: impl Iterator<Item = &'h String>,
) {
    let config = ensure_object(document.raw_mut(), CONFIG_SECTION);
    if let Some(config) = config.as_object_mut() {
        config.remove("backup");
        // A drill must not wake anybody, and its heartbeat must not hide the death of the real
        // cluster.
        config.remove("notify");
    }
    // The spare hosts belong to the real cluster.
    if let Some(compute_types) = config.get_mut("compute_types").and_then(Value::as_object_mut) {
        compute_types.remove(POOL_COMPUTE_TYPE);
    }
    // The real cluster orders the certificates of public names.
    ensure_object(config, "certificates")["issuer"] = json!("internal");
    config["hooks"] = own_hooks.map(|name| (name.clone(), Value::Null)).collect();
    ensure_object(config, "fleet")["paused"] = json!(true);
}

/// Returns the object at `key`, after replacing any other value there with an empty object.
fn ensure_object<'v>(value: &'v mut Value, key: &str) -> &'v mut Value {
    let slot = &mut value[key];
    if !slot.is_object() {
        *slot = json!({});
    }
    slot
}

/// Returns the message that explains the drill, and how to remove it.
pub(super) fn drill_next_steps(session: &Session) -> String {
    let command = drill_command(session);
    format!(
        "this is a drill: its rules are paused, its hooks, notifications and scheduled backups are off\n\
         its services are stopped, because they would run with their real secrets\n\
         `{command} volume ls` shows where the unpacked volumes are\n`{}` removes it",
        drill_removal_command(session)
    )
}

/// Returns the command that removes the drill's cluster.
pub(super) fn drill_removal_command(session: &Session) -> String {
    format!("{} destroy --all --yes", drill_command(session))
}

/// Returns `raptor` with the options that select the drill's cluster.
fn drill_command(session: &Session) -> String {
    let home = quote(&session.home.display().to_string());
    let cluster = session.cluster.as_ref().map_or_default(Name::as_str);
    format!("raptor --home {home} -c {cluster}")
}

#[cfg(test)]
mod tests {
    use raptor_model::service::LifecycleCommand;
    use raptor_model::{AppSpec, ServiceSpec, Timestamp};
    use raptor_planner::services::deploy::jobs::trigger_changes;

    use super::*;

    #[test]
    fn restore_drill_pauses_the_fleet_and_disables_hooks_and_backups() {
        let mut document = ClusterRecords::from(json!({"later": 1, "config": {
            "hooks": {"dns": {"command": "x"}}, "backup": {"every_ms": 5}, "rules": {"r": {"min": 3}},
            "fleet": {"max": 9},
        }}));
        disable_in_document(&mut document, ["mine".to_owned()].iter());
        let expected = json!({"later": 1, "config": {
            "hooks": {"mine": null}, "rules": {"r": {"min": 3}}, "fleet": {"max": 9, "paused": true},
            "certificates": {"issuer": "internal"},
        }});
        assert_eq!(*document.raw(), expected);
        let mut bare = ClusterRecords::from(json!({}));
        disable_in_document(&mut bare, [].iter());
        assert_eq!(bare.raw()["config"]["fleet"]["paused"], true);
    }

    #[test]
    fn restore_drill_stops_every_service_and_job() {
        let web =
            ServiceSpec { pre_start: vec![LifecycleCommand::default()], ..ServiceSpec::default() };
        let services = [("web".into(), web), ("mailer".into(), ServiceSpec::default())];
        let spec = AppSpec { name: "shop".into(), services: services.into(), ..AppSpec::default() };
        let revision = spec.revision();
        let mut document = ClusterRecords::from(json!({"apps": {"shop": {
            "desired": revision, "revisions": {revision.as_str(): spec.to_canonical_json()},
        }}}));
        for change in
            trigger_changes(&"shop".into(), "mailer", &revision, Timestamp::from_millis(1))
        {
            change.apply(document.raw_mut()).unwrap();
        }

        stop_all_services(&mut document).unwrap();

        let record = &document.deployed_apps()["shop"];
        assert!(
            ["web", "web.pre-start-1", "mailer"]
                .into_iter()
                .all(|name| record.is_stopped(&name.into()))
        );
        assert!(record.intent.job_triggers.is_empty());
    }

    #[test]
    fn restore_drill_uses_another_cluster_name() {
        let name = |text: &str| drill_name(&text.parse().unwrap()).to_string();
        assert_eq!(name("default"), "default-drill");
        assert!(name(&"a".repeat(63)).ends_with("a-drill"));
    }
}
