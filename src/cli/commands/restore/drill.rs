//! `raptor restore --drill`: tests a backup in a cluster that does nothing by itself.

use raptor_machines::ssh::quote::quote;
use raptor_model::Name;
use raptor_store::document::CONFIG;
use serde_json::{Value, json};

use crate::cli::configuration;
use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;

/// Default compute type of a drill: it costs nothing.
pub(super) const COMPUTE_TYPE: &str = "local";

/// Suffix of the cluster's name.
const ENDING: &str = "-drill";

/// Longest part of the original name that leaves room for the suffix.
const STEM_LENGTH_MAX: usize = 57;

/// Name of the cluster for a drill.
pub(super) fn name(cluster: &Name) -> Name {
    let stem: String = cluster.as_str().chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}{ENDING}"))
}

/// Refuses if an earlier drill still exists.
pub(super) async fn check_free(globals: &GlobalOptions) -> Result<(), CliError> {
    match agent::open_if_known(globals).await {
        Ok(None) => Ok(()),
        _ => Err(CliError::user("there is a drill of this cluster already")
            .with_hint(format!("`{}` removes it", removal(globals)))),
    }
}

/// Turns off in `document` everything that members do by themselves: pauses the rules, removes hooks
/// and backup targets, and orders no certificates from others.
pub(super) fn calm(globals: &GlobalOptions, document: &mut Value) -> Result<(), CliError> {
    // Hooks in this home's own file would run, too.
    let own = configuration::loaded(globals, None)?.config.hooks;
    calm_down(document, own.keys());
    Ok(())
}

fn calm_down<'h>(document: &mut Value, own_hooks: impl Iterator<Item = &'h String>) {
    let config = object(document, CONFIG);
    if let Some(config) = config.as_object_mut() {
        config.remove("backup");
    }
    // The real cluster orders the certificates of public names.
    object(config, "certificates")["issuer"] = json!("internal");
    config["hooks"] = own_hooks.map(|name| (name.clone(), Value::Null)).collect();
    object(config, "fleet")["paused"] = json!(true);
}

/// The object at `key`; replaces any other value there.
fn object<'v>(value: &'v mut Value, key: &str) -> &'v mut Value {
    let slot = &mut value[key];
    if !slot.is_object() {
        *slot = json!({});
    }
    slot
}

/// Explains the drill, and how to remove it.
pub(super) fn print_next_steps(globals: &GlobalOptions) {
    let command = command(globals);
    globals.note(&format!(
        "this is a drill: its rules are paused, its hooks and scheduled backups are off\n\
         `{command} status` shows its status\n`{}` removes it",
        removal(globals)
    ));
}

fn removal(globals: &GlobalOptions) -> String {
    format!("{} destroy --all --yes", command(globals))
}

/// Start of a command for the drill.
fn command(globals: &GlobalOptions) -> String {
    let home = quote(&globals.home.display().to_string());
    let cluster = globals.cluster.as_ref().map(Name::as_str).unwrap_or_default();
    format!("raptor --home {home} -c {cluster}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_drill_pauses_the_fleet_and_disables_hooks_and_backups() {
        let mut document = json!({"later": 1, "config": {
            "hooks": {"dns": {"command": "x"}}, "backup": {"every_ms": 5}, "rules": {"r": {"min": 3}},
            "fleet": {"max": 9},
        }});
        calm_down(&mut document, ["mine".to_owned()].iter());
        let expected = json!({"later": 1, "config": {
            "hooks": {"mine": null}, "rules": {"r": {"min": 3}}, "fleet": {"max": 9, "paused": true},
            "certificates": {"issuer": "internal"},
        }});
        assert_eq!(document, expected);
        let mut bare = json!({});
        calm_down(&mut bare, [].iter());
        assert_eq!(bare["config"]["fleet"]["paused"], true);
    }

    #[test]
    fn restore_drill_uses_another_cluster_name() {
        let name = |text: &str| super::name(&text.parse().unwrap()).to_string();
        assert_eq!(name("default"), "default-drill");
        assert!(name(&"a".repeat(63)).ends_with("a-drill"));
    }
}
