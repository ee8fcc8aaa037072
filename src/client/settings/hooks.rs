//! Runs hooks on this host, at the user's request.

use raptor_machines::config::Home;
use raptor_machines::config::error::most_similar_name;
use raptor_machines::hooks;
use raptor_machines::hooks::HookRun;
use raptor_model::{Hook, HookEvent};
use serde::Serialize;
use serde_json::{Value, json};

use crate::change::PlannedChange;
use crate::configuration::trust;
use crate::error::CommandError;
use crate::session::Session;
use crate::settings::source::ConfigSource;

/// A hook that is about to run at the user's request.
#[derive(Debug, Serialize)]
pub struct PlannedHook {
    /// The shell command that the hook runs.
    pub command: String,
    /// The event that normally triggers the hook.
    pub event: HookEvent,
    /// The name of the hook.
    pub hook: String,
    /// A command that must exit with status 0 for the hook to run. If it is empty, the hook always
    /// runs.
    pub predicate: String,
}

/// Plans to run the hook `name`, or all hooks of the event `name`. `payload` is called once before
/// they run, and returns the event that they get instead of an empty one.
///
/// # Errors
///
/// Fails if nothing has that name, or if the user does not trust the hooks.
pub async fn plan<'a>(
    session: &'a Session,
    name: &str,
    payload: fn() -> Result<Option<Value>, CommandError>,
) -> Result<PlannedChange<'a, Vec<PlannedHook>, Vec<HookRun>>, CommandError> {
    let document = ConfigSource::open(session).await?.document;

    let loaded = trust::confirm_and_load_config(session, document.as_ref(), |setting| {
        let is_of_event = setting.value["event"].as_str().is_none_or(|event| event == name);
        setting.section() == "hooks" && (setting.entry_name() == Some(name) || is_of_event)
    });
    let mut chosen = loaded.await?.config.hooks;
    let event = HookEvent::ALL.into_iter().find(|event| event.name() == name);
    if event.is_none() && !chosen.contains_key(name) {
        let names = chosen.keys().map(String::as_str).chain(HookEvent::ALL.map(HookEvent::name));
        let error = CommandError::user(format!("there is no hook and no event named {name}"));
        return Err(match most_similar_name(name, names) {
            Some(nearest) => error.with_hint(format!("did you mean {nearest}?")),
            None => error,
        });
    }
    chosen.retain(|key, hook| key == name || Some(hook.event) == event);

    let mut plan = Vec::new();
    for (hook, Hook { command, event, predicate, .. }) in chosen.clone() {
        plan.push(PlannedHook { command, event, hook, predicate });
    }

    Ok(PlannedChange::new(plan, async move {
        let given = payload()?;
        let home = Home::new(&session.home);
        let mut runs = Vec::new();
        for (name, hook) in &chosen {
            let payload = given.clone().unwrap_or_else(|| json!({"event": hook.event}));
            runs.push(hooks::run(name, hook, &payload, &home).await);
        }
        Ok(runs)
    }))
}
