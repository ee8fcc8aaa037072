//! Tests that the agents replicate user events through the journal, and run their hooks once and in
//! order.

use std::fs;
use std::time::Duration;

use raptor_api::request::ListEvents;
use raptor_api::{ApiClient, Request};
use raptor_model::{Event, EventKind, NewEvent};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(60);

/// Sends an API request to the agent of `member`.
pub(super) fn call<R>(sandbox: &Sandbox, member: &str, request: &R) -> Result<R::Response, String>
where
    R: Request<Response: DeserializeOwned>,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let socket = sandbox.machine(member).join("agent/agent.sock");
    let response = runtime.block_on(async { ApiClient::new(&socket)?.call(request).await });
    response.map_err(|error| error.to_string())
}

fn events(sandbox: &Sandbox, member: &str, kind: EventKind) -> Result<Vec<Event>, String> {
    call(sandbox, member, &ListEvents { kind: Some(kind), ..ListEvents::default() })
}

/// Sends the user event `name` through the agent of `member`.
fn send(sandbox: &Sandbox, member: &str, name: &str) {
    let id = format!("id-{name}");
    let subject = name.to_owned();
    let text = "v2".to_owned();
    let operator = Some("ann@desk".to_owned());
    let event = NewEvent { operator, ..NewEvent::new(id, EventKind::User, subject, text) };
    call(sandbox, member, &event).unwrap();
}

/// Waits until the hook on `member` has run for the last of `names`, and asserts that it ran for
/// exactly those events, in order. Returns the input of each run.
fn assert_hooks(sandbox: &Sandbox, member: &str, names: &[String]) -> Vec<Value> {
    let inputs = wait_until(LIMIT, &format!("the hooks of {member}"), || {
        let lines = fs::read_to_string(sandbox.machine(member).join("heard")).unwrap_or_default();
        let inputs: Vec<Value> = lines.lines().flat_map(serde_json::from_str).collect();
        let is_done = inputs.iter().any(|input| input["name"] == json!(names.last()));
        if is_done { Ok(inputs) } else { Err(lines) }
    });
    assert_eq!(inputs.iter().map(|input| text(&input["name"])).collect::<Vec<_>>(), names);
    inputs
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn hook_runs_once_and_in_order_on_existing_members_even_if_they_were_down() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let hook = json!({"event": "user_event", "command": "cat >>\"$RAPTOR_HOME/heard\""});
    sandbox.raptor(["config", "set", "hooks.hear", &hook.to_string()]).success();
    for member in ["local-1", "local-2", "local-3"] {
        sandbox.wait_for_value(member, "hooks.hear.event", &json!("user_event"));
    }
    // Send more events than the queues of other hooks can hold.
    let mut names: Vec<String> = (0..70).map(|number| format!("burst-{number}")).collect();
    send(&sandbox, "local-1", &names[0]);
    assert_hooks(&sandbox, "local-3", &names[..1]);
    sandbox.kill_machine("local-3");
    for name in &names {
        send(&sandbox, "local-1", name);
    }
    assert_hooks(&sandbox, "local-1", &names);
    let input = &assert_hooks(&sandbox, "local-2", &names)[0];
    let fields = ["event", "id", "payload", "operator", "member"].map(|key| text(&input[key]));
    assert_eq!(fields, ["user_event", "id-burst-0", "v2", "ann@desk", "local-1"]);

    sandbox.raptor(["agent", "start"]).success();
    assert_hooks(&sandbox, "local-3", &names);
    sandbox.raptor(["spawn"]).success();
    wait_until(LIMIT, "the history on the newcomer", || {
        let count = events(&sandbox, "local-4", EventKind::User)?.len();
        if count == names.len() { Ok(()) } else { Err(count.to_string()) }
    });
    send(&sandbox, "local-4", "last");
    names.push("last".to_owned());
    assert_hooks(&sandbox, "local-4", &names[70..]);
    assert_hooks(&sandbox, "local-3", &names);
}
