//! Simulates the API of Hetzner.

use serde_json::{Map, Value, json};

use super::world::{Server, World, page, text};
use super::{ApiError, ApiRequest, ApiResponse, several};

/// Checks rules that are in the documentation but not in the API description.
pub fn faults(request: &ApiRequest) -> Vec<String> {
    let mut faults = Vec::new();
    if text(&request.body, "user_data").len() > 32_768 {
        faults.push("user_data is longer than 32 KiB".to_owned());
    }
    let name = text(&request.body, "name");
    if request.path == "/servers" && request.method == "POST" && name.len() > 63 {
        faults.push(format!("{name:?} is no host name"));
    }
    faults
}

pub fn error_response(error: ApiError) -> ApiResponse {
    let (status, code, message) = match error {
        ApiError::Unauthorized => (401, "unauthorized", "unable to authenticate"),
        ApiError::Limited => {
            (429, "rate_limit_exceeded", "limit of 3600 requests per hour reached")
        }
        ApiError::Broken => (502, "bad_gateway", "bad gateway"),
        ApiError::Quota => (403, "resource_limit_exceeded", "server limit exceeded"),
        ApiError::SoldOut => (412, "resource_unavailable", "server location disabled"),
        ApiError::NotOffered => (422, "invalid_input", "unsupported location for server type"),
        ApiError::Locked => (423, "locked", "cannot perform operation because server is locked"),
        ApiError::Blocked => (423, "resource_locked", "the project is blocked, contact support"),
        ApiError::Coded(code) => (400, code, "request failed"),
        ApiError::Absent => (404, "not_found", "server not found"),
        ApiError::Taken => (409, "uniqueness_error", "server name is already used"),
        ApiError::Invalid(why) => {
            return ApiResponse::new(
                422,
                json!({"error": {"code": "invalid_input", "message": why, "details": {}}}),
            );
        }
    };
    ApiResponse::new(status, json!({"error": {"code": code, "message": message, "details": null}}))
}

pub fn handle_request(world: &mut World, request: &ApiRequest) -> Result<ApiResponse, ApiError> {
    let parts: Vec<&str> = request.path.split('/').skip(1).collect();
    match (request.method.as_str(), parts.as_slice()) {
        ("POST", ["ssh_keys"]) => {
            let name = text(&request.body, "name");
            let key = text(&request.body, "public_key");
            let number = world.add_key(name, key).ok_or(ApiError::Taken)?;
            Ok(ApiResponse::new(201, json!({"ssh_key": key_value(number, name, key)})))
        }
        ("GET", ["ssh_keys"]) => {
            let keys: Vec<Value> = world
                .keys
                .iter()
                .map(|(number, name, key)| key_value(*number, name, key))
                .collect();
            Ok(paged(request, "ssh_keys", &keys))
        }
        ("POST", ["servers"]) => create(world, &request.body),
        ("GET", ["servers"]) => {
            let selector = request.query.get("label_selector");
            let is_selected = |server: &&Server| {
                server.is_listed() && selector.is_none_or(|label| server.has_tag(label))
            };
            let servers: Vec<Value> =
                world.servers.iter().filter(is_selected).map(server_value).collect();
            Ok(paged(request, "servers", &servers))
        }
        ("GET", ["servers", number]) => {
            let server = number.parse().ok().and_then(|number| world.server(number));
            let server = server.filter(|server| server.is_found()).ok_or(ApiError::Absent)?;
            Ok(ApiResponse::new(200, json!({"server": server_value(server)})))
        }
        ("DELETE", ["servers", number]) => {
            let removed = number.parse().is_ok_and(|number| world.remove(number));
            let action = json!({"id": 1, "command": "delete_server", "status": "running"});
            if removed {
                Ok(ApiResponse::new(200, json!({"action": action})))
            } else {
                Err(ApiError::Absent)
            }
        }
        ("GET", [kind @ ("locations" | "server_types" | "images")]) => {
            let offers = several(5, |number| {
                json!({
                    "id": number, "name": format!("{kind}-{number}"), "description": "one of them",
                    "cores": 2, "memory": 1.0, "disk": 40,
                    "locations": [
                        {"name": "eu-1", "available": number != 4, "deprecation": (number == 5).then(|| {
                            json!({"unavailable_after": "2026-01-01T00:00:00+00:00"})
                        })},
                        {"name": "eu-2", "available": true, "deprecation": null},
                    ],
                    "prices": [{"location": "eu-1", "price_monthly": {
                        "net": "3.2900000000", "gross": "3.9151000000000000"}}],
                })
            });
            Ok(paged(request, kind, &offers))
        }
        _ => Err(ApiError::Absent),
    }
}

fn create(world: &mut World, body: &Value) -> Result<ApiResponse, ApiError> {
    let name = text(body, "name");
    // A name can be used again once its server is gone.
    if world.servers.iter().any(|server| server.name == name && !server.is_gone()) {
        return Err(ApiError::Taken);
    }
    let labels = body["labels"].as_object().into_iter().flatten();
    let tags = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap())).collect();
    let number = world.make(name, tags, text(body, "user_data").to_owned(), "");
    let server = server_value(world.server(number).unwrap());
    let action = json!({"id": number, "command": "create_server", "status": "running"});
    Ok(ApiResponse::new(
        201,
        json!({"server": server, "action": action, "next_actions": [], "root_password": null}),
    ))
}

fn server_value(server: &Server) -> Value {
    let labels: Map<String, Value> = server
        .tags
        .iter()
        .filter_map(|tag| tag.split_once('='))
        .map(|(key, value)| (key.to_owned(), json!(value)))
        .collect();
    // The server has its address from the start.
    let ipv4 = server.address.map(|address| json!({"ip": address, "blocked": false}));
    let status = match (server.gone_at, server.runs()) {
        (Some(_), _) => "deleting",
        (None, true) => "running",
        (None, false) => "initializing",
    };
    json!({
        "id": server.number, "name": server.name, "status": status, "created": server.created(),
        "labels": labels, "public_net": {"ipv4": ipv4, "ipv6": null, "floating_ips": []},
    })
}

fn key_value(number: u64, name: &str, key: &str) -> Value {
    json!({"id": number, "fingerprint": "3b:16:bf:e4", "name": name, "public_key": key, "labels": {}})
}

fn paged(request: &ApiRequest, items: &str, all: &[Value]) -> ApiResponse {
    let number = request.number("page", 1);
    let (entries, more) = page(all, number, request.number("per_page", 25));
    let next = more.then_some(number + 1);
    let pagination = json!({"page": number, "next_page": next, "total_entries": all.len()});
    ApiResponse::new(200, json!({items: entries, "meta": {"pagination": pagination}}))
}
