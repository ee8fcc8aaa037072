//! Tests encoding requests to plug-ins and parsing their responses.

use serde_json::json;

use super::*;
use crate::compute::conformance::spec;

fn parse_output(lines: &[&str]) -> Result<Option<Result<Value, PluginRefusal>>, String> {
    let mut reader = PluginReplyReader::default();
    for line in lines {
        reader.parse_line(line.as_bytes()).map_err(|error| error.to_string())?;
    }
    Ok(reader.finish())
}

#[test]
fn plugin_sends_progress_lines_and_then_one_response() {
    let response = parse_output(&["{\"progress\": \"making it\"}", "", "{\"result\": null}\r"]);
    assert_eq!(response, Ok(Some(Ok(Value::Null))));
    let no = "{\"error\": {\"code\": \"quota\", \"message\": \"full\", \"new\": 1}}";
    let rejection = parse_output(&[no]).unwrap().unwrap().unwrap_err();
    assert_eq!((rejection.code, rejection.message.as_str()), (PluginErrorCode::Quota, "full"));
    let later = "{\"error\": {\"code\": \"eclipse\", \"message\": \"dark\"}}";
    assert_eq!(parse_output(&[later]).unwrap().unwrap().unwrap_err().code, PluginErrorCode::Other);
    assert_eq!(parse_output(&["{\"progress\": \"a\"}"]), Ok(None));
}

#[test]
fn malformed_plugin_response_is_rejected_with_a_reason() {
    for (lines, why) in [
        (&["hello"][..], "not a JSON object"),
        (&["[1]"], "not a JSON object"),
        (&["{\"result\": 1}", "{\"result\": 2}"], "more output after its response"),
        (&["{\"result\": 1}", "{\"progress\": \"x\"}"], "more output after its response"),
        (&["{}"], "no progress, result or error"),
        (&["{\"result\": 1, \"error\": {\"message\": \"x\"}}"], "no progress, result or error"),
        (&["{\"error\": \"x\"}"], "its error has an invalid format"),
    ] {
        let error = parse_output(lines).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    let many = vec!["{\"progress\": \"x\"}"; PROGRESS_MAX + 1];
    assert!(parse_output(&many).unwrap_err().contains("more than"));
}

#[test]
fn plugin_request_is_one_complete_json_line() {
    let settings = json!({"image": "a\nb"});
    let input = CallInput {
        parameters: &json!({"request_id": "x"}),
        settings: settings.as_object().unwrap(),
        secrets: [("token", "hunter2")].into(),
        deadline: Duration::from_secs(2),
    };
    let line = encode_request(Method::EnsureKey, input).unwrap();
    assert_eq!(line.split(|byte| *byte == b'\n').count(), 2);
    let read: Value = serde_json::from_slice(&line).unwrap();
    let expected = json!({
        "version": 1, "verb": "ensure_key", "parameters": {"request_id": "x"},
        "settings": {"image": "a\nb"}, "secrets": {"token": "hunter2"}, "deadline_ms": 2000,
    });
    assert_eq!(read, expected);
}

fn machine(change: impl FnOnce(&mut Value)) -> Result<Machine, ProtocolError> {
    let spec = spec("web-1", 1, 2);
    let mut response = json!({
        "id": "7", "request_id": spec.request_id.to_string(), "cluster": spec.cluster.to_string(),
        "name": "web-1", "ssh": {"host": "fd00::1", "port": 2222, "user": "ann"}, "later": 1,
    });
    change(&mut response);
    serde_json::from_value::<PluginMachine>(response)
        .map_err(ProtocolError::MalformedResult)?
        .try_into_machine()
}

#[test]
fn machine_reported_by_a_plugin_must_have_valid_fields() {
    let valid = machine(|_| {}).unwrap();
    let Some(MachineAccess::Ssh { destination, .. }) = valid.access else { panic!() };
    assert_eq!(destination.to_string(), "ann@[fd00::1]:2222");
    assert!(valid.running);
    assert_eq!(machine(|response| response["ssh"] = Value::Null).unwrap().access, None);
    for (path, value) in [
        ("/id", json!("")),
        ("/id", json!("a\u{1b}[2J")),
        ("/request_id", json!("short")),
        ("/cluster", json!(1)),
        ("/name", json!("Web 1")),
        ("/ssh/host", json!("-oProxyCommand=x")),
        ("/ssh/host", json!("a b")),
        ("/ssh/user", json!("-l")),
        ("/ssh/port", json!(0)),
    ] {
        let wrong = machine(|response| *response.pointer_mut(path).unwrap() = value.clone());
        assert!(wrong.is_err(), "{path} {value}");
    }
    let keys = |response: &mut Value| response["ssh"]["host_keys"] = json!(["* ssh-ed25519"]);
    assert!(machine(keys).is_err());
}

#[test]
fn plugin_response_parser_never_panics() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let mut reader = PluginReplyReader::default();
        for line in bytes.split(|byte| *byte == b'\n') {
            let _ = reader.parse_line(line);
        }
        if let Some(Ok(response)) = reader.finish() {
            let _ = serde_json::from_value::<PluginMachine>(response)
                .map(PluginMachine::try_into_machine);
        }
    });
}
