//! Changes the rules that say how many machines the cluster keeps running.

use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::compute::cloud::DRIVERS as CLOUDS;
use raptor_machines::config::{Config, LoadedConfig};
use raptor_model::pool::{NO_WORKERS_MESSAGE, POOL_COMPUTE_TYPE};
use raptor_model::scaling_rule::AUTO_COMPUTE_TYPE;
use raptor_model::{FieldChange, Name, Purpose, ScalingRule, ScalingRules};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_sys::clock::wall_clock;
use serde_json::json;

use crate::configuration;
use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::machines::compute_types::check_available;
use crate::machines::needs::check_types_fit;
use crate::machines::replacements::ask_for_privileges;
use crate::session::Session;
use crate::settings::source::{CONFIG_SECTIONS, ConfigSource};
use crate::settings::write::{self, ConfigEdit, ConfigWrite};

/// Returns the rules that have not ended.
///
/// # Errors
///
/// Fails if no member responds.
pub async fn list(session: &Session) -> Result<ScalingRules, CommandError> {
    let source = ConfigSource::open_requiring_cluster(session).await?;
    let mut rules =
        configuration::load_with_untrusted(session, source.document.as_ref())?.config.rules;
    rules.retain(|_, rule| !rule.has_ended(wall_clock()));
    Ok(rules)
}

/// Plans to add the rule `name`, or to replace it.
///
/// # Errors
///
/// Fails if a compute type cannot provide the rule's machines, or if the rule is invalid.
pub async fn add<'a>(
    session: &'a Session,
    source: ConfigSource,
    name: &Name,
    mut rule: ScalingRule,
) -> Result<ConfigWrite<'a>, CommandError> {
    let loaded = configuration::load_with_untrusted(session, source.document.as_ref())?;
    rule.compute_types = compute_types_to_store(rule.compute_types);
    check_compute_types(session, &loaded, &rule).await?;
    warn_of_unusable_clouds(session, &loaded.config, &rule).await;
    rule.privileged = ask_for_privileges(session, &source.client()?, &loaded, &rule).await?;

    let change =
        FieldChange::Set { path: settings::rule(name.as_str()), value: without_nulls(json!(rule)) };
    let edit = ConfigEdit::new(vec![change], Some(format!("add rule {name}")));
    write::plan_with_source(session, source, edit)
}

/// Plans to remove the rule `name`. Its machines stay.
///
/// # Errors
///
/// Fails if there is no such rule.
pub async fn remove<'a>(
    session: &'a Session,
    name: &Name,
) -> Result<ConfigWrite<'a>, CommandError> {
    let source = ConfigSource::open_requiring_cluster(session).await?;
    let rules = configuration::load_with_untrusted(session, source.document.as_ref())?.config.rules;
    let path = settings::rule(name.as_str());

    // Invalid rules, which the cluster ignores, can be removed, too.
    let is_written =
        source.document.as_ref().is_some_and(|document| fields::setting(&path).exists(document));
    if !is_written && !rules.contains_key(name.as_str()) {
        let known = rules.keys().map(String::as_str);
        return Err(CommandError::unknown_name(
            "rule",
            name.as_str(),
            known,
            "run `raptor rule ls` to list the rules",
        ));
    }

    let edit =
        ConfigEdit::new(vec![FieldChange::Unset { path }], Some(format!("remove rule {name}")));
    write::plan_with_source(session, source, edit)
}

/// Plans to set both limits of the rule `name` to `count`. An empty list keeps the rule's compute
/// types.
///
/// # Errors
///
/// Fails like [`add`].
pub async fn scale<'a>(
    session: &'a Session,
    source: ConfigSource,
    name: &Name,
    count: u32,
    compute_types: Vec<String>,
) -> Result<ConfigWrite<'a>, CommandError> {
    let loaded = configuration::load_with_untrusted(session, source.document.as_ref())?;
    let mut rule = loaded.config.rules.get(name.as_str()).cloned().unwrap_or_default();

    let set = |key: &str, value| FieldChange::Set {
        path: settings::rule(name.as_str()).join(key),
        value,
    };
    let mut changes = vec![set("min", json!(count)), set("max", json!(count))];
    if !compute_types.is_empty() {
        rule.compute_types = compute_types_to_store(compute_types);
        check_compute_types(session, &loaded, &rule).await?;
        changes.push(set("compute_types", json!(rule.compute_types)));
    }
    warn_of_unusable_clouds(session, &loaded.config, &rule).await;
    if let Some(privileged) = ask_for_privileges(session, &source.client()?, &loaded, &rule).await?
    {
        changes.push(set("privileged", json!(privileged)));
    }

    let note = format!("keep the number of members at {count} (rule {name})");
    // The members ignore a rule that has ended.
    let has_ended = rule.has_ended(wall_clock());
    if has_ended {
        changes.push(FieldChange::Unset { path: settings::rule(name.as_str()).join("expires_at") });
    }

    let records = source.client()?.machines().await?;
    let all_expire =
        !records.is_empty() && records.values().all(|record| record.lifecycle.expires_at.is_some());
    if !has_ended && let Some(end) = rule.expires_at {
        session.note(&format!("rule {name} and the machines that it creates expire at {end}"));
    } else if all_expire {
        session.note(&format!(
"warning: all machines expire, but rule {name} does not: it will replace them, and the cluster will keep \
 running. Use `raptor spawn --keep {count} --ttl TIME` to add a rule that expires"
));
    }

    write::plan_with_source(session, source, ConfigEdit::new(changes, Some(note)))
}

/// Pauses or resumes the creation and removal of machines.
///
/// # Errors
///
/// Fails if the member does not respond, or if the configuration would be invalid.
pub async fn set_paused(
    session: &Session,
    client: &ApiClient,
    is_paused: bool,
) -> Result<(), CommandError> {
    let change = pause_change(is_paused);
    let before = client.sections(&CONFIG_SECTIONS).await?;
    let known = configuration::validation_problems(session, &before)?;
    let after = write::validate_document(session, &before, &known, std::slice::from_ref(&change))?;

    if after != before {
        let note = format!("set {}", change.path());
        let event = AuditEvent::config_change(&note);
        let request = WriteRequest { note, changes: vec![fields::config_change(&change)] };
        journal::write_document_audited(session, client, &request, Some(event)).await?;
    }
    Ok(())
}

/// Returns the plan of [`set_paused`], as `raptor config set --dry-run` prints it.
pub fn describe_pause(is_paused: bool) -> Vec<String> {
    let lines = ConfigEdit::new(vec![pause_change(is_paused)], None).lines;
    lines.iter().map(|line| line.trim_end().to_owned()).collect()
}

fn pause_change(is_paused: bool) -> FieldChange {
    FieldChange::Set { path: settings::fleet_paused(), value: json!(is_paused) }
}

/// Returns the list of compute types to store in a rule. `auto` becomes an empty list, which means
/// the same and also suits a rule that selects one compute type.
fn compute_types_to_store(compute_types: Vec<String>) -> Vec<String> {
    if compute_types == [AUTO_COMPUTE_TYPE] { Vec::new() } else { compute_types }
}

/// Fails if the rule names a compute type that cannot provide its machines.
async fn check_compute_types(
    session: &Session,
    loaded: &LoadedConfig,
    rule: &ScalingRule,
) -> Result<(), CommandError> {
    let LoadedConfig { config, modules, .. } = loaded;
    let server_type = rule.server_type().unwrap_or(&config.default_server_type);
    for compute_type in rule.compute_types.iter().map(String::as_str).chain(rule.compute_type()) {
        if compute_type == POOL_COMPUTE_TYPE && !rule.role.may(Purpose::UseSpareHost) {
            return Err(CommandError::usage(NO_WORKERS_MESSAGE));
        }
        let checked = check_types_fit(session, config, modules, compute_type, server_type).await;
        checked.map_err(|error| {
            error.with_hint("choose another --compute-type, or `--select server_type=TYPE`")
        })?;
    }
    Ok(())
}

/// Warns about the rule's cloud providers that this host cannot use.
///
/// This is only a warning, because the members create the machines, and may have a token that this
/// host lacks. A member that cannot use a compute type requests no machines from it.
async fn warn_of_unusable_clouds(session: &Session, config: &Config, rule: &ScalingRule) {
    for name in rule.candidate_compute_types(&config.default_compute_type) {
        if config
            .compute_types
            .get(name)
            .is_some_and(|entry| CLOUDS.contains(&entry.driver.as_str()))
            && let Err(error) = check_available(session, Some(name.to_owned())).await
        {
            let reason = error.on_one_line();
            session.note(&format!(
                "the rule gets no {name} machines unless a member can create them; on this computer: {reason}"
            ));
        }
    }
}

/// Removes the null fields of an object, because null deletes a key in the configuration.
fn without_nulls(value: serde_json::Value) -> serde_json::Value {
    match value {
        serde_json::Value::Object(map) => {
            map.into_iter().filter(|(_, value)| !value.is_null()).collect()
        }
        other => other,
    }
}
